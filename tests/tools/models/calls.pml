/* SPDX-License-Identifier: MIT
 * Calls whose blocks meet, with what host and stream do between two of them. A model includes this at
 * its end, behind
 *
 *   PHASES             meetings of a call
 *   WITH_PEERS(phase)  whether all ranks meet there; else the blocks of each by themselves
 *   WAITS(phase)       false: a mutant, in which nobody waits there for other ranks
 *   prepare()          what there is before the first call
 *   enter()            what a block does before the first meeting
 *   last()             what the rank's last block does before it tells that the rank has come
 *   work()             what a block does behind a meeting
 *   use_output()       the host reads the output of the call, and writes the next vector */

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
    assert(!fault[me] || ended[me]);  /* who has ended with a fault stores nothing any more */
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
