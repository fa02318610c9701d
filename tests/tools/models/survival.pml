/* SPDX-License-Identifier: MIT
 * Models exchanges that continue without lost ranks: csrc/recovery/survival.cpp. Ranks die at any
 * moment, and their earlier messages reach any subset of the others. In every exchange the ranks
 * may agree that a newcomer is waiting, and must then all leave after the same exchange. A
 * malicious rank, which is not one of these ranks, may tell any of them that it lacks the
 * result. */

#define MOST 5
#define DEATHS 2
#define CALLS 3
#define COMMUNICATORS (DEATHS + 1)

/* The mutants, which the driver reads from these lines. */
#define CONFIRMS 1    /* mutant: a rank continues as soon as it has the result */
#define ASKS_ALL 2    /* mutant: a rank that has the result keeps it even if others lack it */
#define LOOKS_AHEAD 3 /* mutant: a result stands only if all ranks are in the same exchange */
#define SEES_ENDS 4   /* mutant: a rank that has ended is waited for */
#define WAITS 5       /* mutant: a newcomer counts immediately */
#define FORGETS 6     /* mutant: a newcomer counts although a rank was lost meanwhile */
#define COMPARES 7    /* mutant: ranks do not compare their steps after a rendezvous */

#define KEPT(what) (mutant != what)

c_code {
  static int setting(const char* name) {
    const char* const value = getenv(name);
    return value ? atoi(value) : 0;
  }
};

/* Settings from the driver, which are constant during a search. */
byte ranks, calls, fate, newcomers, liar, mutant;
#define deaths fate  /* how many ranks may die */

#define BIT(r) (1 << (r))

byte dead;   /* a set of ranks, as are the next ones */
byte ended;  /* the ranks that have made all calls */
byte given;  /* the ranks that gave up, because half are lost or their steps differ */

/* The state of each communicator, and of the rendezvous before it. */
byte members[COMMUNICATORS + 1];
byte lost[COMMUNICATORS];                 /* the verdict: the first one stands */
byte begun[COMMUNICATORS * MOST];         /* each rank's count of exchanges and confirmations */
byte progress[COMMUNICATORS * MOST];      /* each rank's progress on the store; 0: none */
byte next[COMMUNICATORS * MOST];          /* each rank's next exchange; only with `liar` */
byte right[CALLS];                        /* which ranks' vectors are in the result; 0: none yet */
#define OF(c, r) ((c) * MOST + (r))

byte newcomer[COMMUNICATORS * CALLS];     /* agreed in an exchange: 1 no, 2 yes; 0: not yet */
byte joined;                              /* the exchanges made before leaving for it; 0: none */
#define NEWCOMER newcomer[c * CALLS + settled]

#define PROGRESS(settled, has) (2 * (settled) + (has) + 1)
#define SETTLED(word) (((word) - 1) / 2)
#define HAS(word) (((word) - 1) % 2)

#define ALL(c, holds) (holds(c, 0) && holds(c, 1) && holds(c, 2) && holds(c, 3) && holds(c, 4))
#define OUTSIDE(c, r) (!(members[c] & BIT(r)))
#define HAS_BEGUN(c, r) (OUTSIDE(c, r) || begun[OF(c, r)] >= mine)
#define HAS_SPOKEN(c, r) (OUTSIDE(c, r) || progress[OF(c, r)])
#define IS_IN_STEP(c, r) (OUTSIDE(c, r) || next[OF(c, r)] == next[OF(c, me)])

/* Some rank has noticed a loss, or this one may notice it. */
#define LOSS(c) (lost[c] || (dead & members[c]))

hidden byte r_, count_, most_, least_;
hidden byte all_have_;

/* Begins an exchange with all members, and waits for their messages. */
inline exchange_with_all() {
  mine = begun[OF(c, me)] + 1;
  begun[OF(c, me)] = mine;
  if
  :: ALL(c, HAS_BEGUN)
  :: LOSS(c) -> goto loses
  fi
}

/* The confirmation says whether a newcomer waits. */
inline hear() {
  if
  :: !NEWCOMER -> NEWCOMER = 1
  :: !NEWCOMER && newcomers -> NEWCOMER = 2
  :: NEWCOMER
  fi;
  heard = NEWCOMER == 2
}

/* All ranks that commit an exchange must have the same result. A malicious rank can make the others
 * repeat an exchange that only a lost rank has committed, so ranks that may die are then exempt. */
inline settle() {
  atomic {
    if
    :: liar && me < deaths
    :: else -> assert(!right[settled] || right[settled] == vectors); right[settled] = vectors
    fi;
    settled++;
    assert(!joined || settled <= joined);
    has = false;
    vectors = 0;
    waits = (KEPT(WAITS) -> agreed : heard);
    agreed = heard;
    heard = false
  }
}

inline read_progress() {
  atomic {
    most_ = 0;
    least_ = 255;
    all_have_ = true;
    for (r_ : 0 .. ranks - 1) {
      if
      :: !OUTSIDE(c, r_) ->
         most_ = (SETTLED(progress[OF(c, r_)]) > most_ -> SETTLED(progress[OF(c, r_)]) : most_);
         least_ = (SETTLED(progress[OF(c, r_)]) < least_ -> SETTLED(progress[OF(c, r_)]) : least_);
         all_have_ = all_have_ && HAS(progress[OF(c, r_)])
      :: else
      fi
    }
    assert(most_ <= least_ + 1);
    assert(settled == most_ || has);  /* a rank that is behind has the result */
    if
    :: liar -> all_have_ = false
    :: true
    fi;
    stands = (most_ > least_ && KEPT(LOOKS_AHEAD) -> settled < most_ : all_have_);
    stands = (KEPT(ASKS_ALL) -> stands : has);
    next[OF(c, me)] = (liar -> settled + stands : 0);
    agreed = agreed && !KEPT(FORGETS);
    waits = waits && !KEPT(FORGETS);
    r_ = 0; most_ = 0; least_ = 0; all_have_ = false
  }
}

/* Ranks are the processes from 1 on. */
proctype Rank(byte me) provided (!(dead & BIT(_pid - 1))) {
  byte c, settled, mine, vectors;
  bool has, stands, heard, agreed, waits;
begins:
  if
  :: settled == calls -> ended = ended | BIT(me); goto leaves
  :: settled < calls && waits ->
     atomic {
       assert(!joined || joined == settled);
       joined = settled;
       ended = ended | BIT(me)
     }
     goto leaves
  :: settled < calls && !waits
  fi;
  atomic { exchange_with_all(); has = true; vectors = members[c]; mine = 0 }
confirms:
  if
  :: KEPT(CONFIRMS) -> atomic { exchange_with_all(); hear(); mine = 0 }
  :: else
  fi;
  settle();
  goto begins;
loses:
  atomic {
    mine = 0;
    if
    :: !lost[c] -> lost[c] = dead & members[c]; members[c + 1] = members[c] & ~lost[c]
    :: else
    fi;
    assert(lost[c]);
    c++;
    for (r_ : 0 .. ranks - 1) { count_ = count_ + (OUTSIDE(c, r_) -> 0 : 1) }
    stands = 2 * count_ <= ranks;
    r_ = 0; count_ = 0
  }
  if
  :: stands -> given = given | BIT(me); goto leaves
  :: else
  fi;
  progress[OF(c, me)] = PROGRESS(settled, has);
  if
  :: ALL(c, HAS_SPOKEN)
  :: LOSS(c) -> goto loses
  :: has && (ended & members[c]) && KEPT(SEES_ENDS) ->
     settle();
     assert(settled == calls || settled == joined);
     goto begins
  fi;
  read_progress();
  if
  :: KEPT(COMPARES) -> atomic { exchange_with_all(); mine = 0 }
  :: else
  fi;
  if
  :: KEPT(COMPARES) && !ALL(c, IS_IN_STEP) -> given = given | BIT(me); goto leaves
  :: else
  fi;
  if
  :: stands -> stands = false; settle()
  :: else -> has = false; vectors = 0
  fi;
  goto begins;
leaves:
  skip
}

/* Ranks are symmetric, so it does not matter which of them die. */
proctype Death() {
  byte r;
  do
  :: r < deaths ->
     atomic {
       if
       :: !((ended | given) & BIT(r)) -> dead = dead | BIT(r)
       :: else
       fi;
       r++
     }
  :: break
  od
}

/* When no process can move, every live rank must have ended or given up. */
proctype Clock() {
  timeout -> assert((dead | ended | given) == BIT(ranks) - 1)
}

init {
  byte r;
  atomic {
    c_code {
      now.ranks = setting("RANKS");
      now.calls = setting("CALLS");
      now.mutant = setting("MUTANT");
      now.fate = setting("FATE");
      now.newcomers = setting("NEWCOMERS");
      now.liar = setting("LIAR");
    };
    members[0] = BIT(ranks) - 1;
    for (r : 0 .. ranks - 1) { run Rank(r) }
    run Death();
    run Clock()
  }
}
