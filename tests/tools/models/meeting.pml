/* SPDX-License-Identifier: MIT
 * Meetings of blocks and ranks, as kernels/fused/peer_meeting.cuh has them: what a model includes
 * before its own part. calls.pml comes behind that. */

/* What a mutant drops or changes. The driver reads these lines; a model's own begin with 1. */
#define COME_RELEASE 11     /* mutant: a rank comes to a meeting relaxed */
#define COME_ACQUIRE 12     /* mutant: it is seen to come relaxed */
#define ARRIVED_RELEASE 13  /* mutant: a block arrives without release */
#define ARRIVED_ACQUIRE 14  /* mutant: a block arrives without acquire */
#define PASSED_WAIT 15      /* mutant: blocks do not wait for the last one */
#define PASSED_RELEASE 16   /* mutant: the last block opens the meeting relaxed */
#define PASSED_ACQUIRE 17   /* mutant: the others leave it relaxed */
#define EPOCH 18            /* mutant: a call counts its meetings from the start again */
#define AHEAD 19            /* mutant: who has come to the next meeting is not seen */
#define ARRIVED_RESET 20    /* mutant: blocks that arrived are not forgotten */
#define OPEN_LOOK 21        /* mutant: a meeting opens after a fault */
#define GOES_ON 22          /* mutant: a call begins after a fault */
#define TOLD_IS_HEARD 23    /* mutant: nobody looks at what peers tell */
#define FAULT_IS_TOLD 24    /* mutant: nobody tells a fault */
#define ABORT_LOOK 25       /* mutant: nobody looks at the abort word */
#define TIME_LIMIT 26       /* mutant: waits have no limit */
#define SEARCH 27           /* mutant: who did not come is named, whoever holds it up */

#define THREADS (MOST * MOST_BLOCKS)
#define FLAGS (MOST * MOST + 3 * MOST)
#define COME(r, from) (THREADS + (r) * MOST + (from))
#define ARRIVED(r) (THREADS + MOST * MOST + (r))
#define PASSED(r) (THREADS + MOST * MOST + MOST + (r))
#define STREAM(r) (THREADS + MOST * MOST + 2 * MOST + (r))

#include "common.pml"

byte come[MOST * MOST];
byte arrived[MOST], passed[MOST], held[MOST];  /* held: the count of meetings between calls */
byte ended[MOST];                              /* blocks */

hidden byte i_;

/* The rank `named` did not come. It may wait at a meeting before, for one that stopped while it told
 * that it came. */
inline search() {
  d_step {
    i_ = 0;
    do
    :: i_ == ranks || !KEPT(SEARCH) -> break
    :: else ->
       if
       :: IS_BEFORE(come[named * MOST + i_], come[named * MOST + named]) -> named = i_; break
       :: else -> i_++
       fi
    od;
    i_ = 0
  }
}
