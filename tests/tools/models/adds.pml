/* SPDX-License-Identifier: MIT
 * Models an exchange of several buckets by the kernels of sharded.pml
 * (csrc/pipeline/cuda/fused_rank.cpp). A "call" here is one kernel: those that measure the buckets
 * come first, then those that combine them. All vectors and outputs pass through one staging block
 * per rank, which has two slots: vectors use the first, and outputs alternate between both. The
 * stream copies them in and out between kernels. Counts of NaN columns
 * (kernels/fused/nan_count.cuh) also alternate between two slots. All pairs of ranks are symmetric,
 * so only rank 0 sends a count, to rank 1. */

#define MOST 3
#define MOST_BLOCKS 2

/* The mutants, which the driver reads from these lines. */
#define READY_WAIT 1  /* mutant: nobody waits for the vectors */
#define SUMS_WAIT 2   /* mutant: nobody waits for the sums */
#define DONE_WAIT 3   /* mutant: nobody waits for the output */
#define TURNS 4       /* mutant: all outputs go to the same slot */
#define COUNT_TURNS 5 /* mutant: all counts go to the same slot */

#include "meeting.pml"

/* Non-atomic memory locations: each shard of each rank's two slots, the inboxes for the ranks'
 * sums, the partial sums that block 0 leaves for the rank's last block, and two slots for a
 * count. */
#define COLUMN(r, place, shard) (((r) * 2 + (place)) * MOST + (shard))
#define INBOX(r, from) (2 * MOST * MOST + (r) * MOST + (from))
#define PARTIAL(r) (3 * MOST * MOST + (r))
#define COUNT (3 * MOST * MOST + MOST + (KEPT(COUNT_TURNS) -> OUTPUTS_BEFORE(call) % 2 : 0))

byte adds;  /* a setting: the number of buckets in an exchange */
byte column[2 * MOST * MOST], inbox[MOST * MOST];

#define KERNEL(call) (((call) - 1) % (2 * adds))
#define MEASURES(call) (KERNEL(call) < adds)
#define OUTPUTS_BEFORE(call) (((call) - 1) / (2 * adds) * adds + KERNEL(call) - adds)

hidden byte turn_;  /* the slot of an output or of a count */
#define LOOK_UP_TURN turn_ = (KEPT(TURNS) -> (OUTPUTS_BEFORE(call) + 1) % 2 : 1)

/* The barriers. */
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

/* The stream adds the sums to the total, or copies the output to its vector. It then copies the
 * next vector in. */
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
