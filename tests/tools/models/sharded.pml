/* SPDX-License-Identifier: MIT
 * Models the in-place sharded all-reduce of kernels/fused/fused_sum.cu and fused_columns.cu. Each
 * shard has one column, which block 0 pulls and the last block combines. */

#define MOST 3
#define MOST_BLOCKS 2

/* The mutants, which the driver reads from these lines. */
#define READY_WAIT 1 /* mutant: nobody waits for the vectors */
#define SUMS_WAIT 2  /* mutant: nobody waits for the sums */
#define DONE_WAIT 3  /* mutant: nobody waits for the output */

#include "meeting.pml"

/* Non-atomic memory locations: each shard of a rank's vector, the inboxes for the ranks' sums, each
 * block's read of its inbox, and the partial sums that each block leaves for the rank's last
 * block. */
#define COLUMN(r, shard) ((r) * MOST + (shard))
#define INBOX(r, from) (MOST * MOST + (r) * MOST + (from))
#define READING(r, block) (2 * MOST * MOST + (r) * MOST_BLOCKS + (block))
#define PARTIAL(r, block) (2 * MOST * MOST + MOST * MOST_BLOCKS + (r) * MOST_BLOCKS + (block))

byte columns;  /* a setting: a coordinate-wise rule, which has no sums */
byte column[MOST * MOST], inbox[MOST * MOST];

/* The barriers. */
#define READY 0
#define SUMS (columns -> 9 : 1)
#define DONE (columns -> 1 : 2)
#define PHASES (DONE + 1)
#define WITH_PEERS(phase) true
#define WAITS(phase) (mutant != (phase == READY -> READY_WAIT : \
                                 (phase == SUMS -> SUMS_WAIT : DONE_WAIT)))

#define INPUT(call) (2 * (call))
#define OUTPUT(call) (2 * (call) + 1)

inline prepare() {
  c_code { now.columns = setting("COLUMNS"); };
  for (r : 0 .. MOST * MOST - 1) { column[r] = INPUT(1) }
}

inline enter() { skip }

inline last() {
  if
  :: phase == SUMS ->
     for (i_ : 0 .. blocks - 1) { use(thread, PARTIAL(me, i_)) }
  :: else
  fi;
  if
  :: phase == (columns -> DONE : SUMS) ->
     for (i_ : 0 .. ranks - 1) {
       use(thread, INBOX(i_, me));
       SEES(thread, READING(i_, 0));
       SEES(thread, READING(i_, blocks - 1));
       inbox[i_ * MOST + me] = call
     }
  :: else
  fi
}

inline read_inbox() {
  use(thread, READING(me, block));
  for (i_ : 0 .. ranks - 1) {
    SEES(thread, INBOX(me, i_));
    assert(inbox[me * MOST + i_] == call)  /* so all ranks decide the same */
  }
}

inline pull() {
  for (i_ : 0 .. ranks - 1) {
    use(thread, COLUMN(i_, me));
    assert(column[i_ * MOST + me] == INPUT(call))
  }
}

inline deliver() {
  for (i_ : 0 .. ranks - 1) {
    use(thread, COLUMN(i_, me));
    column[i_ * MOST + me] = OUTPUT(call)
  }
}

inline work() {
  if
  :: phase == READY && block == 0 -> pull()
  :: else
  fi;
  if
  :: phase == READY && !columns -> use(thread, PARTIAL(me, block))
  :: phase == SUMS || (phase == DONE && columns && block == 0) -> read_inbox()
  :: else
  fi;
  if
  :: phase == (columns -> READY : SUMS) && block == (columns -> 0 : blocks - 1) -> deliver()
  :: else
  fi
}

inline use_output() {
  for (i_ : 0 .. ranks - 1) {
    use(thread, COLUMN(me, i_));
    assert(column[me * MOST + i_] == OUTPUT(call));
    column[me * MOST + i_] = INPUT(call + 1)
  }
}

#include "calls.pml"
