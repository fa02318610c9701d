/* SPDX-License-Identifier: MIT
 * Models csrc/collective/checks/sealed_gather.cpp, with the witnesses' doubts of comparison.cpp as
 * its rows. An answer says whether a rank has seen a doubt, and an audit needs all honest ranks.
 *
 * The malicious rank is the last one, and no process: the others receive anything from it. */

#define MOST 4
#define ATTEMPTS 2 /* More of them add no behaviour. */

/* The mutants, which the driver reads from these lines. */
#define VOIDS 1     /* mutant: a row that depends on a corrupted batch gets a seal */
#define HAS_ALL 2   /* mutant: a rank answers before it has all rows */
#define NEEDS_TWO 3 /* mutant: a rank leaves a peer that has not answered yet */
#define LINGERS 4   /* mutant: a rank accuses a peer without an answer after the last attempt */
#define ASKS_ALL 5  /* mutant: a rank that sees a doubt waits for ranks that see none */

#define KEPT(what) (mutant != what)

c_decl {
  static int setting(const char* name) {
    const char* const value = getenv(name);
    return value ? atoi(value) : 0;
  }
};

/* Rows. */
#define TRUSTS 0
#define DOUBTS 1
#define UNSEALED 2
#define STALE 3
/* Receipts. */
#define LACKS_ROW 4
#define WAITS 5
#define SEES_NONE 6
#define SEES_DOUBT 7

byte ranks, fate, mutant;
byte liar;     /* MOST: none; the link from rank 0 to rank 1 then alters any rows, and the batch */
byte honest;   /* This and the next two are sets of ranks. */
byte auditing, ended;
bool failed;   /* the verdict is on the store */
chan links[MOST * MOST] = [3] of { byte };

#define BIT(r) (1 << (r))
#define IN(set) ((set & BIT(r)) != 0)
#define LINK(from, to) links[from * MOST + to]

#define SEND(set, message) \
  for (r : 0 .. ranks - 1) { \
    if \
    :: IN(set) && r != liar -> value = message; LINK(me, r) ! value; value = 0 \
    :: else \
    fi \
  }

#define RECEIVE(least, most) \
  if \
  :: r == liar -> value = least; do :: value < most -> value++ :: break od \
  :: LINK(r, me) ? value -> assert(least <= value && value <= most) \
  :: failed -> goto leaves \
  fi

proctype Rank(byte me) {
  byte attempt, r, value, own, open, missing, owed;
  bool lacks_batch, answers, sees_doubt, denied;
  atomic {
    open = BIT(ranks) - 1 - BIT(me);
    missing = open;
    owed = open;
    if
    :: me == 0 -> own = DOUBTS; sees_doubt = true
    :: me == 1 -> lacks_batch = true
    :: true
    fi
  };
again:
  atomic {
    attempt++;
    SEND(owed, (lacks_batch -> (KEPT(VOIDS) -> UNSEALED : STALE) : own))
  };
  atomic {
    for (r : 0 .. ranks - 1) {
      if
      :: IN(missing) ->
         RECEIVE(TRUSTS, UNSEALED);
         if
         :: value != UNSEALED -> missing = missing - BIT(r); sees_doubt = sees_doubt || value == DOUBTS
         :: value == UNSEALED || (liar == MOST && r == 0 && me == 1)
         fi;
         value = 0
      :: else
      fi
    };
    answers = !lacks_batch && (!missing || !KEPT(HAS_ALL));
    SEND(open, (answers -> SEES_NONE + sees_doubt : (IN(missing) -> LACKS_ROW : WAITS)))
  };
  atomic {
    owed = 0;
    lacks_batch = false;
    for (r : 0 .. ranks - 1) {
      if
      :: IN(open) ->
         RECEIVE(LACKS_ROW, SEES_DOUBT);
         if
         :: answers && (value >= SEES_NONE || !KEPT(NEEDS_TWO)) ->
            open = open - BIT(r);
            denied = denied || value == SEES_NONE
         :: else -> owed = owed | (value == LACKS_ROW -> BIT(r) : 0)
         fi;
         value = 0
      :: else
      fi
    };
    if
    :: open && attempt >= ATTEMPTS && (missing || owed) ->
       assert((liar == MOST -> (missing | owed | BIT(me)) == 3 : (missing | owed) == BIT(liar)));
       goto fails
    :: open && !missing && !owed && attempt >= ATTEMPTS + KEPT(LINGERS) ->
       assert(open == BIT(liar));
       goto fails
    :: !open && sees_doubt && denied && KEPT(ASKS_ALL) -> assert(liar != MOST); goto fails
    :: else
    fi
  };
  if
  :: open -> goto again
  :: !open && sees_doubt -> auditing = auditing | BIT(me); (auditing == honest || failed)
  :: else
  fi;
  goto leaves;
fails:
  failed = true;
leaves:
  ended = ended | BIT(me)
}

/* When no process can move, all honest ranks must have ended. */
proctype Clock() {
  timeout -> assert(ended == honest)
}

init {
  byte r;
  atomic {
    c_code {
      now.ranks = setting("RANKS");
      now.mutant = setting("MUTANT");
      now.fate = setting("FATE");
    };
    liar = (fate == 0 -> MOST : ranks - 1);
    for (r : 0 .. ranks - 1) {
      if
      :: r != liar -> honest = honest | BIT(r); run Rank(r)
      :: else
      fi
    };
    run Clock()
  }
}
