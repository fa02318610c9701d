/* SPDX-License-Identifier: MIT
 * Models the in-place one-shot all-reduce of kernels/fused/arrival.cuh. A vector has one column.
 * Block 0 stores it on all peers and decides, and the last block copies what the rank has
 * received. */

#define MOST 3
#define MOST_BLOCKS 2

/* The mutants, which the driver reads from these lines. */
#define READY_WAIT 1  /* mutant: nobody waits for the vectors */
#define TURNS 2       /* mutant: all calls use the same inboxes */
#define LOCAL_WAIT 3  /* mutant: the inboxes are switched before all blocks have copied them */

#include "meeting.pml"

/* Non-atomic memory locations: two sets of inboxes for each rank's vector, a rank's own vector, the
 * copies that its blocks make, and the count of its calls. */
#define INBOX(r, set, from) (((r) * 2 + (set)) * MOST + (from))
#define VECTOR(r) (2 * MOST * MOST + (r))
#define COPY(r, block) (2 * MOST * MOST + MOST + (r) * MOST_BLOCKS + (block))
#define COUNT(r) (2 * MOST * MOST + MOST + MOST * MOST_BLOCKS + (r))

byte inbox[2 * MOST * MOST], vector[MOST], count[MOST];

/* The barriers. */
#define READY 0
#define COPIED 1
#define PHASES 2
#define WITH_PEERS(phase) (phase == READY)
#define WAITS(phase) KEPT(READY_WAIT)

#define INPUT(call) (2 * (call))
#define OUTPUT(call) (2 * (call) + 1)

hidden byte set_;  /* the set of inboxes that this call uses */
#define LOOK_UP_SET set_ = (KEPT(TURNS) -> count[me] % 2 : 0)

inline prepare() {
  for (r : 0 .. MOST - 1) { vector[r] = INPUT(1) }
}

inline enter() {
  d_step {
    SEES(thread, COUNT(me));
    LOOK_UP_SET;
    if
    :: block == 0 ->
       SEES(thread, VECTOR(me));
       for (i_ : 0 .. ranks - 1) {
         if
         :: i_ != me ->
            use(thread, INBOX(i_, set_, me));
            inbox[(i_ * 2 + set_) * MOST + me] = vector[me]
         :: else
         fi
       }
    :: else
    fi;
    i_ = 0
  }
}

inline last() {
  if
  :: phase == (KEPT(LOCAL_WAIT) -> COPIED : READY) -> use(thread, COUNT(me)); count[me]++
  :: else
  fi;
  if
  :: phase == COPIED ->
     for (i_ : 0 .. blocks - 1) { SEES(thread, COPY(me, i_)) }
  :: else
  fi
}

inline work() {
  if
  :: phase == READY ->
     SEES(thread, COUNT(me));
     LOOK_UP_SET;
     use(thread, COPY(me, block));
     if
     :: block == blocks - 1 ->
        for (i_ : 0 .. ranks - 1) {
          if
          :: i_ != me ->
             use(thread, INBOX(me, set_, i_));
             assert(inbox[(me * 2 + set_) * MOST + i_] == INPUT(call))
          :: else
          fi
        }
     :: else
     fi
  :: phase == COPIED && block == 0 ->
     for (i_ : 0 .. blocks - 1) { SEES(thread, COPY(me, i_)) }
     use(thread, VECTOR(me));
     vector[me] = OUTPUT(call)
  :: else
  fi
}

inline use_output() {
  use(thread, VECTOR(me));
  assert(vector[me] == OUTPUT(call));
  vector[me] = INPUT(call + 1)
}

#include "calls.pml"
