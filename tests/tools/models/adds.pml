/* SPDX-License-Identifier: MIT
 * An exchange of several adds by the kernels of sharded.pml (csrc/pipeline/cuda/fused_rank.cpp). A
 * call here is one kernel: those that measure the adds come first, then those that combine them. All
 * vectors and outputs go through one block of memory of each rank. It has two places: vectors lie
 * in the first, and outputs take turns. Between kernels the stream copies them in and out. Counts of
 * NaN columns (kernels/fused/nan_count.cuh) take turns as well; all pairs of ranks are alike, so only
 * rank 0 tells one, to rank 1. */

#define MOST 3
#define MOST_BLOCKS 2

/* What a mutant drops or changes. The driver reads these lines. */
#define READY_WAIT 1  /* mutant: nobody waits for the vectors */
#define SUMS_WAIT 2   /* mutant: nobody waits for the sums */
#define DONE_WAIT 3   /* mutant: nobody waits for the output */
#define TURNS 4       /* mutant: all outputs go to the same place */
#define COUNT_TURNS 5 /* mutant: all counts go to the same place */

#include "meeting.pml"

/* Places of plain memory: the two places of each rank's block by shards, the inbox for what each
 * rank adds up, what block 0 has for the rank's last one, and the two places for a count. */
#define COLUMN(r, place, shard) (((r) * 2 + (place)) * MOST + (shard))
#define INBOX(r, from) (2 * MOST * MOST + (r) * MOST + (from))
#define PARTIAL(r) (3 * MOST * MOST + (r))
#define COUNT (3 * MOST * MOST + MOST + (KEPT(COUNT_TURNS) -> OUTPUTS_BEFORE(call) % 2 : 0))

byte adds;  /* a setting: of an exchange */
byte column[2 * MOST * MOST], inbox[MOST * MOST];

#define KERNEL(call) (((call) - 1) % (2 * adds))
#define MEASURES(call) (KERNEL(call) < adds)
#define OUTPUTS_BEFORE(call) (((call) - 1) / (2 * adds) * adds + KERNEL(call) - adds)

hidden byte turn_;  /* the place of an output, or of a count */
#define LOOK_UP_TURN turn_ = (KEPT(TURNS) -> (OUTPUTS_BEFORE(call) + 1) % 2 : 1)

/* The meetings. */
#define READY 0
#define SUMS 1
#define PHASES (MEASURES(call) -> 2 : 1)
#define WITH_PEERS(phase) true
#define WAITS(phase) (mutant != (!MEASURES(call) -> DONE_WAIT : \
                                 (phase == READY -> READY_WAIT : SUMS_WAIT)))

#define INPUT(call) (2 * (call))
#define OUTPUT(call) (2 * (call) + 1)

inline prepare() {
  c_code { now.adds = setting("ADDS"); };
  calls = calls * 2 * adds;  /* the driver counts exchanges */
  for (r : 0 .. MOST - 1) {
    for (b : 0 .. MOST - 1) { column[COLUMN(r, 0, b)] = INPUT(1) }
  }
}

inline enter() {
  if
  :: !MEASURES(call) && block == blocks - 1 ->
     d_step {
       LOOK_UP_TURN;
       for (i_ : 0 .. ranks - 1) {
         use(thread, COLUMN(i_, turn_, me));
         column[COLUMN(i_, turn_, me)] = OUTPUT(call)
       }
       i_ = 0
     }
  :: else
  fi
}

inline last() {
  if
  :: MEASURES(call) && phase == SUMS ->
     use(thread, PARTIAL(me));
     for (i_ : 0 .. ranks - 1) {
       use(thread, INBOX(i_, me));
       inbox[i_ * MOST + me] = call
     }
  :: !MEASURES(call) && me == 0 -> turn_ = COUNT; use(thread, turn_)
  :: else
  fi
}

inline work() {
  if
  :: MEASURES(call) && phase == READY && block == 0 ->
     for (i_ : 0 .. ranks - 1) {
       use(thread, COLUMN(i_, 0, me));
       assert(column[COLUMN(i_, 0, me)] == INPUT(call))
     }
     use(thread, PARTIAL(me))
  :: !MEASURES(call) && me == 1 && block == 0 -> turn_ = COUNT; use(thread, turn_)
  :: else
  fi
}

/* By the stream: the sums go to the total, or the output to its vector; then the next vector comes. */
inline use_output() {
  LOOK_UP_TURN;
  for (i_ : 0 .. ranks - 1) {
    if
    :: MEASURES(call) ->
       use(thread, INBOX(me, i_));
       assert(inbox[me * MOST + i_] == call)
    :: else ->
       use(thread, COLUMN(me, turn_, i_));
       assert(column[COLUMN(me, turn_, i_)] == OUTPUT(call))
    fi
  }
  if
  :: call < calls && MEASURES(call + 1) ->
     for (i_ : 0 .. ranks - 1) {
       use(thread, COLUMN(me, 0, i_));
       column[COLUMN(me, 0, i_)] = INPUT(call + 1)
     }
  :: else
  fi
}

#include "calls.pml"
