/* SPDX-License-Identifier: MIT
 * What the models share: settings, the order of memory, and how a rank goes missing.
 *
 * Memory. A store buffer would show dropped releases alone. Here every place of plain memory has a
 * bit, and every thread and every flag the set of places whose latest use happens before it, as C++
 * defines that. A release store leaves the thread's set at the flag, and an acquire load adds the
 * flag's set to the thread's. Who uses a place without knowing its latest use has a data race. This
 * is exact, for reads as for writes, whatever a processor reorders.
 *
 * Time. A wait may time out once no rank can do anything else: the limit is long against all work.
 * From then on every wait that is under way may, in any order. */

c_code {
  static int setting(const char* name) {
    const char* const value = getenv(name);
    return value ? atoi(value) : 0;
  }
};

/* Set by the driver; these are no part of the search. */
byte ranks, blocks, strips, calls;
byte mutant;  /* one of the names below; 0: the protocol as it is */
byte fate;
#define STOPS 1   /* rank 0 stops at any moment, or never comes */
#define ABORTS 2  /* so it may, and no wait has a limit, but the last rank is told to abort */

#define KEPT(what) (mutant != what)

bool dead;     /* rank 0 never does anything again */
bool expired;  /* waits time out from now on */

/* Counts run on for ever, modulo 256 here. They begin shortly before they wrap. */
#define START 254
#define IS_BEFORE(count, other) (((count - (other)) & 255) >= 128)

#define LEFT(r) (((r) + ranks - 1) % ranks)
#define RIGHT(r) (((r) + 1) % ranks)

/* ---- the order of memory ---- */

int known[THREADS + FLAGS];  /* sets of places */
hidden byte k_;

#define ALL_PLACES (-1)
#define BIT(place) (1 << (place))

/* Reads what others only read as well. */
#define SEES(thread, place) assert(known[thread] & BIT(place))

inline use(thread, place) {
  SEES(thread, place);
  for (k_ : 0 .. THREADS + FLAGS - 1) { known[k_] = known[k_] & ~BIT(place) }
  known[thread] = known[thread] | BIT(place);
}

#define RELEASE(thread, flag, is_kept) known[flag] = (is_kept -> known[thread] : 0)
#define ACQUIRE(thread, flag, is_kept) known[thread] = known[thread] | (is_kept -> known[flag] : 0)

/* ---- faults ---- */

/* A fault is the rank that it names, and whether that was aborted. 0: none. */
#define FAULT(rank, was_aborted) ((rank) + 1 + 8 * (was_aborted))

byte fault[MOST];  /* of each rank; the first stays */
byte told[MOST];   /* by a peer */
byte over[MOST];   /* calls that have ended, with a fault or without */

#define HAS_FAILED(r) (fault[r] || (told[r] && KEPT(TOLD_IS_HEARD)))
#define TAKE_OVER(r) fault[r] = (fault[r] -> fault[r] : told[r])

#define IS_DEAD(r) (dead && r == 0)
/* It may see the word in any wait, or in none if there is nothing to wait for. */
#define IS_ABORTED(r) (fate == ABORTS && r == ranks - 1)

/* Whom a rank may name. */
#define IS_TRUE(f) ((dead && f == FAULT(0, 0)) || (fate == ABORTS && f == FAULT(ranks - 1, 1)))

/* Without a limit, who waits for a dead rank ends if the aborted one has missed it too. */
#define MAY_WAIT(r) (fate == ABORTS && dead && r != ranks - 1 && !fault[ranks - 1])

/* What every thread of a rank needs to go on; they run from process 1 on, rank by rank. */
#define IS_ALIVE (!dead || _pid > blocks)

/* The first fault of the rank `me`, which is `cause`, goes to all others one by one. */
inline fail() {
  if
  :: d_step { !fault[me] -> fault[me] = cause }
     do
     :: d_step { peer < ranks ->
          if
          :: peer != me && KEPT(FAULT_IS_TOLD) -> told[peer] = cause
          :: else
          fi;
          peer++ }
     :: d_step { peer == ranks -> peer = 0; cause = 0 } break
     od
  :: d_step { fault[me] -> cause = 0 }
  fi
}

proctype Fate() {
  if
  :: dead = true
  :: fate == ABORTS
  fi
}

/* Nothing moves any more: once for waits to time out, then because all is over. */
proctype Clock() {
  byte r;
  if
  :: fate == STOPS -> timeout -> expired = true
  :: else
  fi;
  timeout -> d_step {
    for (r : 0 .. ranks - 1) {
      if
      :: !IS_DEAD(r) ->
         assert(over[r] == calls || MAY_WAIT(r));  /* all others end */
         assert(!fault[r] || IS_TRUE(fault[r]))
      :: else
      fi
    }
  }
}

inline begin() {
  c_code {
    now.ranks = setting("RANKS");
    now.blocks = setting("BLOCKS");
    now.strips = setting("STRIPS");
    now.calls = setting("CALLS");
    now.mutant = setting("MUTANT");
    now.fate = setting("FATE");
  };
  for (k_ : 0 .. THREADS + FLAGS - 1) { known[k_] = ALL_PLACES }
}
