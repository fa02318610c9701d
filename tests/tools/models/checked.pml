/* SPDX-License-Identifier: MIT
 * Models the checked exchange with one owner: csrc/collective/checks/checks.cpp, comparison.cpp and
 * repairs.cpp. Rank 1 sends the owner a vector, with checksums and receipts. All ranks get the
 * result from the owner, compare it, and repair any difference.
 *
 * The malicious rank is not a process: the others receive from it anything that it could have sent
 * by then. */

#define MOST 4
#define OWNER 0
#define TRIES 3 /* attempts per message, and repairs in a row */

/* The mutants, which the driver reads from these lines. */
#define LOOKS 1        /* mutant: a vector is used regardless of its checksum */
#define KEEPS 2        /* mutant: a vector is overwritten before its receipt has arrived */
#define SPEAKS_LAST 3  /* mutant: a rank sends its random number before it has the result */
#define NEW_SEED 4     /* mutant: the old random numbers are reused after a repair */
#define COMPARES 5     /* mutant: random numbers are not compared */
#define ASKS_ALL 6     /* mutant: a rank that sees a difference waits for ranks that see none */
#define KNOWS_SAME 7   /* mutant: ranks repair without knowing that they have the same table */
#define NEEDS_MOST 8   /* mutant: half of the ranks are a majority */
#define ASKS_ONCE 9    /* mutant: a rank that has sent wrong bytes is asked again */

#define KEPT(what) (mutant != what)

/* A table has 4 bits for each rank's checksum. */
c_decl {
  #define HAS(table, rank) ((table) >> 4 * (rank) & 15)

  static int setting(const char* name) {
    const char* const value = getenv(name);
    return value ? atoi(value) : 0;
  }

  /* The number of ranks other than `without` whose checksum is `bytes`. */
  static int count(int ranks, int table, int bytes, int without) {
    int same = 0;
    for (int r = 0; r < ranks; ++r) same += r != without && HAS(table, r) == bytes;
    return same;
  }

  static int differs(int ranks, int table) {
    return count(ranks, table, HAS(table, 0), -1) < ranks;
  }

  /* The set of ranks to blame, as in suspects_among() in splits.cpp. */
  static int suspects_of(int ranks, int table) {
    const int owners = HAS(table, 0);
    int largest = owners, alone = 1;
    for (int r = 1; r < ranks; ++r) {
      const int size = count(ranks, table, HAS(table, r), 0);
      const int most = count(ranks, table, largest, 0);
      if (HAS(table, r) == largest || size < most) continue;
      alone = size > most;
      if (alone || HAS(table, r) == owners) largest = HAS(table, r);
    }
    const int counts = largest == owners || (alone && count(ranks, table, largest, 0) > 1);
    int suspects = 1;
    for (int r = 1; r < ranks; ++r) {
      if (!counts || HAS(table, r) != largest) suspects |= 1 << r;
    }
    return suspects;
  }

  /* The rank that resends the result to rank `to`, as in repairs.cpp. Returns `to` if no repair is
   * needed, and -1 if none is possible. `tried` is the set of ranks that have already tried. */
  static int sender_for(int ranks, int table, int to, int owner_tried, int tried, int needed) {
    if (!owner_tried) return HAS(table, to) == HAS(table, 0) ? to : 0;
    int right = -1;
    for (int r = 0; r < ranks; ++r) {
      if (count(ranks, table, HAS(table, r), -1) >= needed) right = HAS(table, r);
    }
    if (HAS(table, to) == right) return to;
    if (right < 0 || to == 0) return -1;
    for (int offset = 1; offset < ranks; ++offset) {
      const int from = (to + offset) % ranks;
      if (HAS(table, from) == right && !(tried >> from & 1)) return from;
    }
    return -1;
  }
};

/* Settings from the driver, which are constant during a search. */
byte ranks, fate, mutant;
#define LINKS_ALTER (fate == 0)   /* up to three messages */
#define LIES (fate == 1)          /* one rank sends and claims anything */
#define LIES_IN_BYTES (fate == 2) /* one rank sends anything, and claims the right result */

byte liar;    /* the malicious rank; MOST: none */
byte altered; /* the number of corrupted messages */

/* Results. CRAFTED + k has the same checksum as RIGHT under the seed of comparison k. */
#define RIGHT 1
#define WRONG 2
#define OTHER 3
#define CRAFTED 4

byte result[MOST];   /* each rank's result */
byte steps[MOST];    /* the steps for which each rank has sent its messages */
byte shown[MOST];    /* the checksum that each rank publishes */
int table[MOST];     /* the table as each rank received it */
bool objects[MOST];  /* whether each rank sees a difference */
byte repairs[MOST];  /* the number of repairs that each rank knows of */
byte serves[MOST];   /* the set of ranks to which each rank resends in its latest repair */
byte accepted;       /* the result of the ranks that are done; 0: none yet */
byte ended;          /* the set of ranks that have ended */
bool failed;         /* the verdict is on the store */

#define BIT(r) (1 << (r))
#define ALL(holds) (holds(0) && holds(1) && holds(2) && holds(3))
#define BAD(r) ((r) >= ranks || (r) == liar)
#define HAS_COME(r) (BAD(r) || steps[r] >= step)
#define HAS_SPOKEN(r) (BAD(r) || steps[r] > 4 * (next))
#define OBJECTS(r) (BAD(r) || objects[r])
#define HAS_SAME(r) (BAD(r) || table[r] == table[me])

/* Sends this rank's messages, and waits for those of all others. */
inline meet() {
  step++;
  steps[me] = step;
  if
  :: ALL(HAS_COME)
  :: failed -> goto leaves
  fi
}

/* Receives the result from the malicious rank before comparison `next`. That rank can craft a
 * collision if it knows all random numbers. */
inline take(next) {
  if
  :: result[me] = RIGHT
  :: result[me] = WRONG
  :: result[me] = OTHER
  :: ALL(HAS_SPOKEN) -> result[me] = CRAFTED + next
  :: !KEPT(NEW_SEED) && next > 0 -> result[me] = CRAFTED
  fi
}

#include "receipts.pml"

/* Ranks are the processes from 1 on. */
proctype Rank(byte me) {
  byte step, round, r;
  short from;
  bool all_object, owner_tried;
  byte tried_by[MOST];
  int word;
  if
  :: LINKS_ALTER && me == 1 -> send_vector()
  :: LINKS_ALTER && me == OWNER -> receive_vector()
  :: else
  fi;
  if
  :: KEPT(SPEAKS_LAST)
  :: else -> steps[me] = 1
  fi;
  atomic {
    if
    :: me != OWNER && liar == OWNER -> take(0)
    :: else -> result[me] = RIGHT; if :: LINKS_ALTER && me != OWNER -> alter(result[me], WRONG + me % 2) :: else fi
    fi
  };
compares:
  meet(); /* random numbers */
  atomic {
    /* The random number that the malicious rank sent to this rank. */
    if
    :: word = 0
    :: LIES && !KEPT(COMPARES) -> word = 8
    fi;
    shown[me] = (result[me] == CRAFTED + (KEPT(NEW_SEED) -> round : 0) -> RIGHT : result[me]) + word;
    word = 0
  };
  meet(); /* rows of the table */
  atomic {
    table[me] = 0;
    for (r : 0 .. ranks - 1) {
      if
      :: r != liar -> table[me] = table[me] | (shown[r] << (4 * r))
      :: r == liar -> table[me] = table[me] | (RIGHT << (4 * r))
      :: r == liar && LIES -> table[me] = table[me] | (WRONG << (4 * r))
      :: r == liar && LIES -> table[me] = table[me] | (OTHER << (4 * r))
      fi
    };
    r = 0;
    c_code { now.objects[PRank->me] = differs(now.ranks, now.table[PRank->me]); }
  };
  meet(); /* receipts */
  if
  :: !objects[me] ->
     atomic {
       assert(!accepted || accepted == result[me]);
       assert(liar == OWNER || result[me] == RIGHT);
       accepted = result[me]
     };
     goto leaves
  :: objects[me] && (ALL(OBJECTS) || !KEPT(ASKS_ALL)) && round < TRIES
  :: objects[me] && (LIES || !ALL(OBJECTS) || round == TRIES) -> goto accuses
  fi;
  meet(); /* the whole table */
  if
  :: ALL(HAS_SAME) || !KEPT(KNOWS_SAME)
  :: LIES || !ALL(HAS_SAME) -> goto accuses
  fi;
  atomic {
    from = me;
    serves[me] = 0;
    for (r : 0 .. ranks - 1) {
      c_code {
        const int to = PRank->r;
        const int needed = now.ranks / 2 + (now.mutant == 8 ? 0 : 1);
        const int sender = sender_for(now.ranks, now.table[PRank->me], to, PRank->owner_tried,
                                      now.mutant == 9 ? 0 : PRank->tried_by[to], needed);
        if (sender < 0) PRank->from = -1;
        if (sender >= 0 && to == PRank->me && PRank->from >= 0) PRank->from = sender;
        if (sender >= 0) PRank->tried_by[to] |= 1 << sender;
        if (sender == PRank->me && to != PRank->me) now.serves[PRank->me] |= 1 << to;
      }
    };
    r = 0;
    owner_tried = KEPT(ASKS_ONCE);
    round++;
    repairs[me] = round
  };
  if
  :: from < 0 -> goto accuses
  :: else
  fi;
  if
  :: KEPT(SPEAKS_LAST)
  :: else -> steps[me] = step + 1
  fi;
  atomic {
    if
    :: from == liar -> take(round)
    :: from != liar && from != me ->
       if
       :: repairs[from] == round && (serves[from] & BIT(me)) -> result[me] = result[from]
       :: failed -> goto leaves
       fi
    :: from == me
    fi;
    from = 0
  };
  goto compares;
accuses:
  atomic {
    if
    :: !failed ->
       failed = true;
       assert(!LINKS_ALTER);
       c_code {
         const int mine = now.table[PRank->me];
         PRank->word = suspects_of(now.ranks, mine);
         PRank->from = count(now.ranks, mine, 1, -1);
       };
       assert(word & BIT(liar));
       /* If all claims are true, the call fails only if the right result has no majority. */
       assert(!LIES_IN_BYTES || 2 * from <= ranks);
       word = 0;
       from = 0
    :: else
    fi
  };
leaves:
  ended = ended | BIT(me)
}

/* When no process can move, all honest ranks must have ended. */
proctype Clock() {
  timeout -> assert((ended | (liar < ranks -> BIT(liar) : 0)) == BIT(ranks) - 1)
}

init {
  byte r;
  atomic {
    c_code {
      now.ranks = setting("RANKS");
      now.mutant = setting("MUTANT");
      now.fate = setting("FATE");
    };
    if
    :: LINKS_ALTER -> liar = MOST
    :: !LINKS_ALTER -> liar = OWNER
    :: !LINKS_ALTER -> liar = ranks - 1
    fi;
    for (r : 0 .. ranks - 1) {
      if
      :: r != liar -> run Rank(r)
      :: else
      fi
    };
    run Clock()
  }
}
