/* SPDX-License-Identifier: MIT
 * Models how ranks agree on whom to blame: csrc/faults/, whose pure functions are in judging.pml.
 * The last rank is bad. An honest rank waits for one with a higher number, so all chains of waits
 * end at the bad one. A malicious rank is not a process: whenever a rank reads the store, it may
 * find any entries in that rank's name.
 *
 * A failed rank passes two deadlines: first the one for answers, then the one for reports. The
 * model assumes:
 * 1. A live honest rank has answered or failed before any rank's deadline for answers.
 * 2. An honest rank keeps another waiting for half of the timeout only if it is waiting itself.
 * 3. Without a malicious rank, an honest rank that another times out on fails before the deadline
 *    for reports.
 * 4. The device of an honest rank is not behind. */

#define MOST 4

/* The mutants, which the driver reads from these lines. */
#define TWO_ACCUSE 1 /* mutant: one accuser is enough */
#define TWO_MISS 2   /* mutant: one report is enough against a rank that answers */
#define CHECKS 3     /* mutant: a verdict is accepted unchecked */
#define GIVES_TIME 4 /* mutant: ranks get no time to answer */
#define FIRST 5      /* mutant: the last verdict stands, not the first */
#define SPARES 6     /* mutant: a rank that waits is not spared */
#define STAYS 7      /* mutant: a rank closes its connections before it decides */
#define TIMES_OUT 8  /* mutant: a wait has no timeout */
#define DOUBTS 9     /* mutant: a verdict on a late rank is accepted before it can answer */
#define EXCUSES 10   /* mutant: a rank that fails before it answers is not excused for waiting */
#define REJECTS 11   /* mutant: if the verdict is unreadable, each rank accepts its own */
#define WHOLE 12     /* mutant: a verdict may blame only a part of a wait-for cycle */
#define ADMITS 13    /* mutant: a rank's admission that it is behind is ignored */

#define KEPT(what) (mutant != what)

/* Settings from the driver, which are constant during a search. */
byte ranks, fate, mutant;
#define STOPS (fate == 1) /* with fate 0, the bad rank dies */
#define GIVES_UP (fate == 2)
#define LIES (fate == 3)  /* it may also close connections, stop or continue at will */
#define LAGS (fate == 4)  /* its device is behind, which it admits in an answer or a report */
/* Keeps the largest search small. Once a verdict stands, each rank may find any verdict that spares
 * the malicious rank. That rank does not report itself as missing. No honest rank reports a
 * contradiction, or that all ranks must be present. No rank admits that it is behind. */
#define COARSE (LIES && ranks > 3)

#define BIT(r) (1 << (r))
#define BAD (ranks - 1)
#define HONEST (BIT(BAD) - 1)

/* Kinds of fault reports, and answers; 0: none. */
#define TIMED_OUT 1
#define GONE 2
#define ACCUSES 3 /* one peer has broken the protocol, or several contradict each other */
#define GAVE_UP 4
#define HERE 1
#define WAITS 2

/* A rank's report and its answer. `peers`, `first` and `awaited` are sets. */
typedef Word { byte kind, peers, first, after_verdict, answer, awaited, behind };
Word said[MOST];
bool everybody; /* an honest rank has reported that all ranks must be present */

/* A verdict is a set of ranks, or one of these values. */
#define ANY 16 /* the malicious rank's verdict, chosen when a rank accepts it */
#define NONE 17
#define UNREADABLE 18
#define STANDS(verdict) (verdict <= ANY)
#define CONTESTS 16 /* added to the set that a rank blames if it contests the verdict */
byte verdict = NONE, believed = NONE;
byte closed, ended; /* sets of ranks */

#include "judging.pml"

#define MINE said[me]
#define ALARM (LIES || said[0].kind || said[1].kind || said[2].kind || said[3].kind)
#define THOSE_THAT(hold) ((hold(0) | hold(1) << 1 | hold(2) << 2) & HONEST)
#define MISS_ME(r) ((said[r].kind == TIMED_OUT && said[r].peers & BIT(me)) || said[r].awaited & BIT(me))
#define ARE_SILENT(r) (!said[r].kind && !said[r].answer)
#define MAY_WAIT(r) (said[r].kind || said[r].answer != HERE)
/* By assumption 2, only these ranks may keep this rank waiting for long. */
#define SLOW ((THOSE_THAT(MAY_WAIT) & ~closed & ~BIT(me)) | BIT(BAD))
#define SLOW_AHEAD (SLOW >> me << me)

/* Makes `one` any member of `options`. */
inline choose() {
  do
  :: options & 1 -> options = 0; break
  :: options > 1 -> options = options >> 1; one++
  od
}

proctype Rank(byte me) {
  byte one;
  int options;
  do /* The rank works, and its monitor thread answers. */
  :: atomic { ALARM && !MINE.answer && !THOSE_THAT(MISS_ME) -> MINE.answer = HERE }
  :: atomic { ALARM && MINE.answer != WAITS -> MINE.answer = WAITS }
  :: atomic {
       ALARM && !STANDS(verdict) && !MINE.awaited ->
       options = SLOW_AHEAD; choose(); MINE.answer = WAITS; MINE.awaited = BIT(one); one = 0
     }
  :: atomic { /* The rank fails. */
       if
       :: MINE.answer != HERE && !(MINE.awaited & closed & HONEST) && KEPT(TIMES_OUT) ->
          options = (MINE.awaited -> MINE.awaited : SLOW_AHEAD); choose();
          MINE.kind = TIMED_OUT; MINE.first = BIT(one);
          if :: MINE.peers = BIT(one) :: MINE.peers = BIT(one) | SLOW fi
       :: LAGS && !(MINE.awaited & HONEST) -> /* Its host times out before its kernel names a rank. */
          MINE.kind = TIMED_OUT; everybody = true
       :: closed ->
          options = closed; choose();
          MINE.kind = GONE;
          if :: MINE.peers = BIT(one) :: MINE.peers = closed fi
       :: LIES ->
          options = (COARSE -> BIT(BAD) : BIT(ranks) - 1); choose();
          MINE.kind = ACCUSES; MINE.peers = BIT(one) | BIT(BAD)
       fi;
       if :: MINE.kind != ACCUSES && !COARSE -> everybody = true :: true fi;
       if /* Drop the state that no rank reads. */
       :: STANDS(verdict) && MINE.kind != ACCUSES -> MINE.peers = MINE.peers & (THOSE_THAT(ARE_SILENT) | BIT(BAD))
       :: !STANDS(verdict) -> MINE.answer = 0
       :: else
       fi;
       MINE.after_verdict = STANDS(verdict);
       closed = closed | (KEPT(STAYS) -> 0 : BIT(me));
       one = 0; break
     }
  od;
  do /* The rank decides whom to blame. */
  :: atomic { STANDS(verdict) && !(closed & BIT(me)) -> closed = closed | BIT(me) }
  :: atomic { MINE.after_verdict && !MINE.answer -> MINE.answer = HERE }
  :: atomic {
       c_expr { (ends_of(PRank->me)) } ->
       c_code { PRank->options = ends_of(PRank->me); }; choose();
       if :: STANDS(verdict) || COARSE -> goto ends :: else fi
     }
     atomic { /* Another verdict may have been written meanwhile. */
       if
       :: verdict == NONE || verdict == UNREADABLE || verdict == one || !KEPT(FIRST) -> goto ends
       :: STANDS(verdict) -> one = 0
       fi
     }
  od;
  atomic { /* A jump into this block is part of the step that jumps. */
    skip;
ends:
    one = (verdict == UNREADABLE && KEPT(REJECTS) -> CONTESTS + (one & ~BIT(me)) : one);
    assert(one % CONTESTS == 0 || one & BIT(BAD));  /* no honest rank is blamed alone */
    assert(LIES || one == BIT(BAD));                /* all blame only the bad rank; none contests */
    assert(one >= CONTESTS || believed == NONE || believed == one);
    if
    :: one < CONTESTS && COARSE -> verdict = ANY
    :: one < CONTESTS && !COARSE -> believed = one; verdict = (verdict == UNREADABLE -> verdict : one)
    :: else
    fi;
    ended = ended | BIT(me); closed = closed | BIT(me); one = 0
  }
}

init {
  byte r;
  atomic {
    c_code {
      now.ranks = ranks = setting("RANKS"), now.fate = fate = setting("FATE");
      now.mutant = mutant = setting("MUTANT");
    };
    closed = (STOPS || LAGS -> 0 : BIT(BAD));
    if :: GIVES_UP -> said[BAD].kind = GAVE_UP; said[BAD].peers = BIT(BAD) :: else fi;
    for (r : 0 .. BAD - 1) { run Rank(r) }
  }
  do
  :: atomic { LIES && verdict == NONE -> if :: verdict = ANY :: !COARSE -> verdict = UNREADABLE fi }
  :: atomic { LAGS && ALARM && !said[BAD].behind -> said[BAD].answer = HERE; said[BAD].behind = true }
  :: atomic {
       LAGS && ALARM && !said[BAD].kind ->
       said[BAD].kind = TIMED_OUT; said[BAD].after_verdict = STANDS(verdict); said[BAD].behind = true
     }
  :: timeout -> assert(ended == HONEST); break
  od
}
