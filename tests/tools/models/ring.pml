/* SPDX-License-Identifier: MIT
 * Models the ring of a fused all-reduce (kernels/fused/ring_pass.cuh). One block is enough, because
 * blocks share nothing before their barrier, which sharded.pml covers. Each chunk is one value,
 * and the setting `strips` counts the chunks of a row. */

#define MOST 3
#define SLOTS 2

/* The mutants, which the driver reads from these lines. */
#define CHUNK_WAIT 1     /* mutant: nobody waits for a chunk */
#define ROOM_WAIT 2      /* mutant: nobody waits for a free slot */
#define END_WAIT 3       /* mutant: a rank ends before its chunks are consumed */
#define STORED_RELEASE 4 /* mutant: the count of stored chunks is written without release */
#define STORED_ACQUIRE 5 /* mutant: the count of stored chunks is read without acquire */
#define FREED_RELEASE 6  /* mutant: the count of freed slots is written without release */
#define FREED_ACQUIRE 7  /* mutant: the count of freed slots is read without acquire */
#define END_ACQUIRE 8    /* mutant: the final wait reads the freed count without acquire */
#define CREDIT 9         /* mutant: one more chunk than there are slots may be in flight */
#define TWO_SLOTS 10     /* mutant: only one chunk may be in flight */
#define EPOCH 11         /* mutant: each call restarts the counts */
#define GOES_ON 12       /* mutant: a call begins after a fault */
#define TOLD_IS_HEARD 13 /* mutant: faults that peers report are ignored */
#define FAULT_IS_TOLD 14 /* mutant: faults are not reported to peers */
#define ABORT_LOOK 15    /* mutant: the abort flag is ignored */
#define TIME_LIMIT 16    /* mutant: waits have no timeout */
#define SEARCH 17        /* mutant: the neighbour is blamed even if another rank blocks it */
#define AWAITED 18       /* mutant: ranks do not publish whom they wait for */
#define COUNTS_SHOWN 19  /* mutant: received and sent are published only at the end of a call */

#define THREADS MOST
#define FLAGS (2 * MOST)
#define STORED(r) (MOST + (r))
#define FREED(r) (2 * MOST + (r))

/* Non-atomic memory locations: the slots, and each rank's channel as its neighbours write it. */
#define SLOT(r, i) ((r) * SLOTS + (i) % SLOTS)
#define BY_LEFT(r) (MOST * SLOTS + (r))
#define BY_RIGHT(r) (MOST * SLOTS + MOST + (r))

#include "common.pml"

#define NONE 0
#define AT_LEFT 1
#define AT_RIGHT 2

typedef Channel {
  byte stored, freed, received, sent;
  byte awaited;
};
Channel channel[MOST];
byte slot[MOST * SLOTS];

#define HAS_CHUNK(r, received) (channel[r].stored != received)
#define MOST_UNDER_WAY (SLOTS + !KEPT(CREDIT) - !KEPT(TWO_SLOTS))
#define HAS_ROOM(r, sent) (((sent - channel[r].freed) & 255) < MOST_UNDER_WAY)

#define HELD_UP_BY_LEFT(r) (channel[r].awaited == AT_LEFT && !HAS_CHUNK(r, channel[r].received))
#define HELD_UP_BY_RIGHT(r) (channel[r].awaited == AT_RIGHT && !HAS_ROOM(r, channel[r].sent))

#define RECEIVES (step > 0)
#define SENDS (step + 1 < ranks)

/* A distinct value for each row, strip and call. */
#define CHUNK(row) (((call - 1) * strips + strip) * MOST + row + 1)

hidden byte hop_;

/* Follows the chain of ranks that wait for a neighbour, starting at rank `named`. */
inline search() {
  d_step {
    hop_ = 1;
    do
    :: hop_ < ranks && KEPT(SEARCH) && HELD_UP_BY_LEFT(named) -> named = LEFT(named); hop_++
    :: hop_ < ranks && KEPT(SEARCH) && HELD_UP_BY_RIGHT(named) -> named = RIGHT(named); hop_++
    :: else -> break
    od;
    hop_ = 0
  }
}

/* Waits until `came`, which `flag` signals. After a fault, it jumps to `ended` instead. */
inline await(neighbor, came, is_kept, flag, acquires) {
  channel[me].awaited = (KEPT(AWAITED) -> neighbor : NONE);
  if
  :: came || !is_kept -> ACQUIRE(me, flag, acquires)
  :: HAS_FAILED(me) -> TAKE_OVER(me); goto ended
  :: IS_ABORTED(me) && KEPT(ABORT_LOOK) -> cause = FAULT(me, 1); goto fails
  :: expired && !(came) && KEPT(TIME_LIMIT) ->
     named = (neighbor == AT_LEFT -> LEFT(me) : RIGHT(me));
     search();
     cause = FAULT(named, 0);
     goto fails
  fi;
  channel[me].awaited = NONE
}

/* Takes a chunk from this rank's slot, or from its own row in the first step, and stores it in the
 * next rank's slot. */
inline copy() {
  d_step {
    chunk = CHUNK(me);
    if
    :: RECEIVES ->
       use(me, SLOT(me, received));
       chunk = slot[SLOT(me, received)];
       assert(chunk == CHUNK((me + ranks - step) % ranks));  /* so all keep the same rows */
       received++
    :: else
    fi;
    if
    :: SENDS ->
       use(me, SLOT(RIGHT(me), sent));
       slot[SLOT(RIGHT(me), sent)] = chunk;
       sent++
    :: else
    fi;
    chunk = 0
  }
}

/* Publishes the counts for search() on other ranks, and for the next call. */
inline show_counts() {
  if
  :: KEPT(COUNTS_SHOWN) || (!SENDS && strip + 1 == strips) ->
     channel[me].received = received;
     channel[me].sent = sent
  :: else
  fi
}

inline tell_left() {
  use(me, BY_RIGHT(LEFT(me)));
  RELEASE(me, FREED(LEFT(me)), KEPT(FREED_RELEASE));
  channel[LEFT(me)].freed = received
}

inline tell_right() {
  use(me, BY_LEFT(RIGHT(me)));
  RELEASE(me, STORED(RIGHT(me)), KEPT(STORED_RELEASE));
  channel[RIGHT(me)].stored = sent
}

/* Other processes can run where an atomic sequence blocks. Non-atomic accesses need no step of
 * their own, because a race is detected in either order of the two accesses. */
proctype Rank(byte me) provided (IS_ALIVE) {
  byte call, strip, step, received, sent, chunk, named, peer, cause;
begins:
  atomic {
    if
    :: call == calls -> goto leaves
    :: call < calls -> call++
    fi;
    if
    :: HAS_FAILED(me) && KEPT(GOES_ON) -> TAKE_OVER(me); goto ended
    :: else
    fi;
    assert(!fault[me]);  /* after a fault, a rank stores nothing more */
    received = (KEPT(EPOCH) -> channel[me].received : START);
    sent = (KEPT(EPOCH) -> channel[me].sent : START)
  }
passes:
  atomic {
    if
    :: RECEIVES ->
       await(AT_LEFT, HAS_CHUNK(me, received), KEPT(CHUNK_WAIT), STORED(me), KEPT(STORED_ACQUIRE))
    :: else
    fi;
    if
    :: SENDS ->
       await(AT_RIGHT, HAS_ROOM(me, sent), KEPT(ROOM_WAIT), FREED(me), KEPT(FREED_ACQUIRE))
    :: else
    fi;
    copy();
    show_counts()
  }
  /* Two lanes tell the neighbours, in either order. */
  if
  :: d_step { RECEIVES -> tell_left() }
  :: d_step { RECEIVES && SENDS -> tell_right() }
     atomic { tell_left(); step++; goto passes }
  :: !RECEIVES
  fi;
  atomic {
    if
    :: SENDS -> tell_right(); step++; goto passes
    :: else -> step = 0; strip++
    fi;
    if
    :: strip < strips -> goto passes
    :: else
    fi;
    await(AT_RIGHT, channel[me].freed == sent, KEPT(END_WAIT), FREED(me), KEPT(END_ACQUIRE));
ended:
    strip = 0; step = 0; named = 0; received = 0; sent = 0;
    over[me]++;
    goto begins
  }
fails:
  fail();
  goto ended;
leaves:
  if
  :: d_step { !fate ->  /* its memory is freed, so no neighbour may still write to it */
       use(me, BY_LEFT(me));
       use(me, BY_RIGHT(me)) }
  :: fate
  fi
}

init {
  byte r;
  atomic {
    begin();
    for (r : 0 .. ranks - 1) {
      channel[r].stored = START;
      channel[r].freed = START;
      channel[r].received = START;
      channel[r].sent = START;
      run Rank(r)
    }
    if
    :: fate -> run Fate()
    :: else
    fi;
    run Clock()
  }
}
