/* SPDX-License-Identifier: MIT
 * Models calls whose blocks synchronize at barriers, and what the host and the stream do between
 * two calls. A model includes this file last, after defining:
 *
 *   PHASES             the number of barriers in a call
 *   WITH_PEERS(phase)  whether the barrier spans all ranks, or only the blocks of one rank
 *   WAITS(phase)       false in a mutant that does not wait for other ranks there
 *   prepare()          sets up the state before the first call
 *   enter()            a block's work before the first barrier
 *   last()             the work of a rank's last block before it signals the rank's arrival
 *   work()             a block's work after a barrier
 *   use_output()       the host reads the call's output, and writes the next vector */

#define HAS_COME(from) (from >= ranks || !WAITS(phase) || \
  (KEPT(AHEAD) -> !IS_BEFORE(come[me * MOST + from], meetings) \
               : come[me * MOST + from] == meetings))
#define MISSES(from) (expired && KEPT(TIME_LIMIT) && !HAS_COME(from))

proctype Block(byte me; byte block) provided (IS_ALIVE) {
  byte call, meetings, phase, peer, cause, named;
  byte thread = me * MOST_BLOCKS + block;
begins:
  atomic {
    over[me] == call -> ACQUIRE(thread, STREAM(me), true);
    if
    :: call == calls -> goto leaves
    :: else -> call++
    fi;
    if
    :: HAS_FAILED(me) && KEPT(GOES_ON) -> TAKE_OVER(me); goto ends
    :: else
    fi;
    assert(!fault[me] || ended[me]);  /* after a fault, a rank stores nothing more */
    meetings = (KEPT(EPOCH) -> held[me] : START);
    enter()
  }
meets:
  atomic {
    meetings++;
    ACQUIRE(thread, ARRIVED(me), KEPT(ARRIVED_ACQUIRE));
    known[ARRIVED(me)] = known[ARRIVED(me)] | (KEPT(ARRIVED_RELEASE) -> known[thread] : 0);
    arrived[me]++;
    if
    :: arrived[me] != blocks -> goto leaves_meeting
    :: else -> d_step { last(); i_ = 0 }
    fi;
    if
    :: !WITH_PEERS(phase) -> goto opens
    :: else
    fi
  }
  do
  :: d_step { peer < ranks ->
       RELEASE(thread, COME(peer, me), KEPT(COME_RELEASE));
       come[peer * MOST + me] = meetings;
       peer++ }
  :: atomic { peer == ranks -> peer = 0; break }
  od;
  atomic {
    if
    :: HAS_COME(0) && HAS_COME(1) && HAS_COME(2) ->
       d_step {
         for (i_ : 0 .. ranks - 1) { ACQUIRE(thread, COME(me, i_), KEPT(COME_ACQUIRE)) }
         i_ = 0
       }
       goto opens
    :: HAS_FAILED(me) -> TAKE_OVER(me); goto opens
    :: IS_ABORTED(me) && KEPT(ABORT_LOOK) -> cause = FAULT(me, 1)
    :: MISSES(0) -> named = 0
    :: MISSES(1) -> named = 1
    :: MISSES(2) -> named = 2
    fi;
    if
    :: !cause -> search(); cause = FAULT(named, 0); named = 0
    :: else
    fi
  }
  fail();
opens:
  atomic {
    arrived[me] = (KEPT(ARRIVED_RESET) -> 0 : arrived[me]);
    known[ARRIVED(me)] = 0;
    held[me] = meetings;
    if
    :: HAS_FAILED(me) && KEPT(OPEN_LOOK) -> TAKE_OVER(me)
    :: else -> RELEASE(thread, PASSED(me), KEPT(PASSED_RELEASE)); passed[me] = meetings
    fi
  }
leaves_meeting:
  atomic {
    if
    :: passed[me] == meetings || !KEPT(PASSED_WAIT) ->
       ACQUIRE(thread, PASSED(me), KEPT(PASSED_ACQUIRE))
    :: passed[me] != meetings && HAS_FAILED(me) -> TAKE_OVER(me); goto ends
    fi;
    d_step { work(); i_ = 0 }
    phase++;
    if
    :: phase != PHASES -> goto meets
    :: else
    fi;
ends:
    phase = 0;
    meetings = 0;
    known[STREAM(me)] = known[STREAM(me)] | known[thread];
    ended[me]++;
    if
    :: ended[me] == blocks ->
       d_step {
         ended[me] = 0;
         ACQUIRE(thread, STREAM(me), true);
         if
         :: !fault[me] -> use_output()
         :: else
         fi;
         i_ = 0;
         known[STREAM(me)] = known[thread];
         over[me]++
       }
    :: else
    fi;
    goto begins
  }
leaves:
  skip
}

init {
  byte r, b;
  atomic {
    begin();
    prepare();
    for (r : 0 .. MOST * MOST - 1) { come[r] = START }
    for (r : 0 .. ranks - 1) {
      held[r] = START;
      passed[r] = START;
      for (b : 0 .. blocks - 1) { run Block(r, b) }
    }
    if
    :: fate -> run Fate()
    :: else
    fi;
    run Clock()
  }
}
