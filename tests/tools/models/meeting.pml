/* SPDX-License-Identifier: MIT
 * Barriers between blocks and between ranks, as in kernels/fused/peer_meeting.cuh. A model includes
 * this file before its own part, and calls.pml after it. */

/* The mutants, which the driver reads from these lines. A model's own are numbered from 1. */
#define COME_RELEASE 11     /* mutant: a rank signals its arrival without release */
#define COME_ACQUIRE 12     /* mutant: a rank's arrival is read without acquire */
#define ARRIVED_RELEASE 13  /* mutant: a block arrives without release */
#define ARRIVED_ACQUIRE 14  /* mutant: a block arrives without acquire */
#define PASSED_WAIT 15      /* mutant: blocks do not wait for the last one */
#define PASSED_RELEASE 16   /* mutant: the last block opens the barrier without release */
#define PASSED_ACQUIRE 17   /* mutant: the other blocks leave the barrier without acquire */
#define EPOCH 18            /* mutant: each call restarts the count of barriers */
#define AHEAD 19            /* mutant: a rank that is already at the next barrier is not seen */
#define ARRIVED_RESET 20    /* mutant: the count of arrived blocks is not reset */
#define OPEN_LOOK 21        /* mutant: a barrier opens after a fault */
#define GOES_ON 22          /* mutant: a call begins after a fault */
#define TOLD_IS_HEARD 23    /* mutant: faults that peers report are ignored */
#define FAULT_IS_TOLD 24    /* mutant: faults are not reported to peers */
#define ABORT_LOOK 25       /* mutant: the abort flag is ignored */
#define TIME_LIMIT 26       /* mutant: waits have no timeout */
#define SEARCH 27           /* mutant: the missing rank is blamed even if another blocks it */

#define THREADS (MOST * MOST_BLOCKS)
#define FLAGS (MOST * MOST + 3 * MOST)
#define COME(r, from) (THREADS + (r) * MOST + (from))
#define ARRIVED(r) (THREADS + MOST * MOST + (r))
#define PASSED(r) (THREADS + MOST * MOST + MOST + (r))
#define STREAM(r) (THREADS + MOST * MOST + 2 * MOST + (r))

#include "common.pml"

byte come[MOST * MOST];
byte arrived[MOST], passed[MOST], held[MOST];  /* held: the barrier count between calls */
byte ended[MOST];                              /* the number of blocks that have ended */

hidden byte i_;

/* Rank `named` did not arrive. It may be waiting at an earlier barrier for a rank that stopped
 * while signalling its arrival, which is then blamed instead. */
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
