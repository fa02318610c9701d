/* SPDX-License-Identifier: MIT
 * Shared parts of the kernel models: settings, memory ordering, and failures of ranks.
 *
 * Memory. A store buffer would reveal only missing releases. Instead, every non-atomic location has
 * a bit, and every thread and flag has the set of locations whose latest access happens before it,
 * as C++ defines that. A release store copies the thread's set to the flag, and an acquire load
 * adds the flag's set to the thread's. Accessing a location that is not in the thread's set is a
 * data race. This is exact for both reads and writes, whatever a processor reorders.
 *
 * Time. The timeout is long compared with all work, so a wait can time out only once no rank can do
 * anything else. From then on, every pending wait may time out, in any order. */

c_code {
  static int setting(const char* name) {
    const char* const value = getenv(name);
    return value ? atoi(value) : 0;
  }
};

/* Settings from the driver, which are constant during a search. */
byte ranks, blocks, strips, calls;
byte mutant;  /* one of the model's mutants; 0: the unchanged protocol */
byte fate;
#define STOPS 1   /* rank 0 stops at any moment, or never arrives */
#define ABORTS 2  /* likewise, but waits never time out, and the last rank's host aborts */

#define KEPT(what) (mutant != what)

bool dead;     /* rank 0 never does anything again */
bool expired;  /* waits time out from now on */

/* Counters wrap around, here modulo 256. They start shortly before they wrap. */
#define START 254
#define IS_BEFORE(count, other) (((count - (other)) & 255) >= 128)

#define LEFT(r) (((r) + ranks - 1) % ranks)
#define RIGHT(r) (((r) + 1) % ranks)

/* ---- memory ordering ---- */

int known[THREADS + FLAGS];  /* sets of locations */
hidden byte k_;

#define ALL_PLACES (-1)
#define BIT(place) (1 << (place))

/* Reads a location that other threads may read concurrently. */
#define SEES(thread, place) assert(known[thread] & BIT(place))

inline use(thread, place) {
  SEES(thread, place);
  for (k_ : 0 .. THREADS + FLAGS - 1) { known[k_] = known[k_] & ~BIT(place) }
  known[thread] = known[thread] | BIT(place);
}

#define RELEASE(thread, flag, is_kept) known[flag] = (is_kept -> known[thread] : 0)
#define ACQUIRE(thread, flag, is_kept) known[thread] = known[thread] | (is_kept -> known[flag] : 0)

/* ---- faults ---- */

/* A fault encodes the blamed rank, and whether that rank was aborted. 0: none. */
#define FAULT(rank, was_aborted) ((rank) + 1 + 8 * (was_aborted))

byte fault[MOST];  /* each rank's first fault */
byte told[MOST];   /* the fault that a peer has reported to each rank */
byte over[MOST];   /* the number of calls that have ended, with or without a fault */

#define HAS_FAILED(r) (fault[r] || (told[r] && KEPT(TOLD_IS_HEARD)))
#define TAKE_OVER(r) fault[r] = (fault[r] -> fault[r] : told[r])

#define IS_DEAD(r) (dead && r == 0)
/* The aborted rank may see the abort flag in any wait, or never if it does not have to wait. */
#define IS_ABORTED(r) (fate == ABORTS && r == ranks - 1)

/* The faults that a rank may correctly report. */
#define IS_TRUE(f) ((dead && f == FAULT(0, 0)) || (fate == ABORTS && f == FAULT(ranks - 1, 1)))

/* Without a timeout, a rank that waits for a dead rank ends only if the aborted rank fails too. */
#define MAY_WAIT(r) (fate == ABORTS && dead && r != ranks - 1 && !fault[ranks - 1])

/* The condition for a thread to run. Threads are numbered by rank, starting at process 1. */
#define IS_ALIVE (!dead || _pid > blocks)

/* Records `cause` as the first fault of rank `me`, and reports it to the others one by one. */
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

/* Acts when no process can move: first to let waits time out, then to check the final state. */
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
