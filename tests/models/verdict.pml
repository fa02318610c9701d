/* SPDX-License-Identifier: MIT
 * How ranks agree whom to name: csrc/faults/, whose functions have the same names here. The last
 * rank is bad. An honest rank waits for one with a higher number, so all waits end at the bad one.
 * A liar is no process: whenever a rank reads the store, it finds any words in the liar's name.
 *
 * A rank that judges is early, then its time for answers is over, then that for words. Assumed:
 * 1. A live honest rank has answered or failed before anybody's time for answers is over.
 * 2. An honest rank keeps another waiting for half of the time limit only if it waits itself.
 * 3. Unless one lies: an honest rank that another times out on fails within the time for words. */

#define MOST 4

/* What a mutant drops or changes. The driver reads these lines. */
#define TWO_ACCUSE 1 /* mutant: one accuser is enough */
#define TWO_MISS 2   /* mutant: one rank's word is enough against a rank that answers */
#define CHECKS 3     /* mutant: a verdict is believed unchecked */
#define GIVES_TIME 4 /* mutant: ranks get no time to answer */
#define FIRST 5      /* mutant: the last verdict stands, not the first */
#define SPARES 6     /* mutant: a rank that waits is not spared */
#define STAYS 7      /* mutant: a rank closes its connections before it judges */
#define TIMES_OUT 8  /* mutant: a wait has no time limit */
#define DOUBTS 9     /* mutant: a verdict on a rank that is called late is believed before it can answer */
#define EXCUSES 10   /* mutant: a rank that fails before it has answered is not known to have waited */
#define REJECTS 11   /* mutant: if the verdict is unreadable, each rank takes its own for it */

#define KEPT(what) (mutant != what)

/* Set by the driver; these are no part of the search. */
byte ranks, fate, mutant;
#define STOPS (fate == 1) /* with 0 it dies */
#define GIVES_UP (fate == 2)
#define LIES (fate == 3)  /* and closes connections, stops or goes on, as it likes */
/* Keeps the largest search small. Once a verdict stands, each rank may find any that spares the liar.
 * The liar does not miss itself. No honest rank reports a contradiction, or that all must be there. */
#define COARSE (LIES && ranks > 3)

#define BIT(r) (1 << (r))
#define BAD (ranks - 1)
#define HONEST (BIT(BAD) - 1)

/* Kinds of fault reports, and answers; 0: none. */
#define TIMED_OUT 1
#define GONE 2
#define ACCUSES 3 /* one peer has lied, or several contradict each other */
#define GAVE_UP 4
#define HERE 1
#define WAITS 2

/* A rank's report and its answer. `peers`, `first` and `awaited` are sets. */
typedef Word { byte kind, peers, first, after_verdict, answer, awaited };
Word said[MOST];
bool everybody; /* an honest rank has reported that all must be there */

/* A verdict is a set of ranks, or one of these. */
#define ANY 16 /* the liar's: it is chosen when a rank believes it */
#define NONE 17
#define UNREADABLE 18
#define STANDS(verdict) (verdict <= ANY)
#define CONTESTS 16 /* is added to whom a rank names if it does not believe the verdict */
byte verdict = NONE, believed = NONE;
byte closed, ended; /* sets */

c_code {
  \#define EACH(r) for (int r = 0; r < ranks; ++r)
  \#define THOSE(r, holds) ({ int set = 0; EACH(r) set |= !!(holds) << r; set; })
  \#define COUNT(set) ((int)(0x4332322132212110 >> 4 * (set) & 15))
  \#define IN(set, r) ((set) >> (r) & 1)
  \#define SAW_LIE (w[me].kind == ACCUSES && COUNT(w[me].peers) == 1)
  static struct Word w[MOST]; /* as they are read */
  static int ranks, fate, mutant, me, early, all_there, accuser, mute; /* the silent ranks */
  static int kept[MOST], lost[MOST], disputed[MOST], by[MOST];

  static int setting(const char* name) { return getenv(name) ? atoi(getenv(name)) : 0; }
  static int enough(int set) { return COUNT(set) >= (KEPT(TWO_MISS) ? 2 : 1); }
  static int waits(int r) { return w[r].answer == WAITS && KEPT(SPARES); }
  static int late(int r) { return w[r].kind == TIMED_OUT && !w[r].after_verdict ? w[r].peers : 0; }
  static int accused(int r) { return w[r].peers | (COUNT(by[r]) == 1 && KEPT(TWO_ACCUSE) ? by[r] : 0); }
  static int order(int r) { return 8 * COUNT(accused(r)) - COUNT(by[r]); }
  static int contradicts(int b, int r) {
    return !w[r].kind || w[r].after_verdict ? w[r].answer && !waits(r) : w[r].kind == GONE && IN(w[b].first, r);
  }
  /* A report says whether its rank had waited long. By assumption 2 these ranks had. */
  static int has_waited(int r) {
    return w[r].kind == TIMED_OUT || (r != BAD && w[r].kind && THOSE(b, b != BAD && IN(late(b) | w[b].awaited, r)));
  }

  /* Hearing, kept_waiting_by(), lost_by(), accusations_in() and lateness_disputes_in(). */
  static void hear(void) {
    mute = THOSE(r, !w[r].kind && !w[r].answer), accuser = -1;
    const int called_late = THOSE(r, late(r) & ~mute);
    EACH(r) {
      if (w[r].kind && !(called_late && w[r].after_verdict)) w[r].answer = 0;
      kept[r] = waits(r) || (w[r].awaited && KEPT(SPARES)) ? 0 : THOSE(b, b != r && IN(late(b), r));
      if (kept[r] && KEPT(EXCUSES) && has_waited(r)) kept[r] = 0;
      if (kept[r]) kept[r] |= THOSE(b, b != r && IN(w[b].awaited, r));
      lost[r] = THOSE(b, b != r && w[b].kind == GONE && !w[b].after_verdict && IN(w[b].peers, r));
      by[r] = w[r].kind != ACCUSES ? 0 : THOSE(b, w[b].kind == ACCUSES && w[b].peers == w[r].peers);
      if (by[r] && (accuser < 0 || order(r) < order(accuser))) accuser = r;
    }
    EACH(b) disputed[b] = late(b) ? THOSE(r, IN(late(b), r) && COUNT(kept[r]) == 1 && contradicts(b, r)) : 0;
  }

  static int is_missed(int r) {
    if (IN(mute, r)) return all_there || THOSE(b, IN(w[b].peers, r));
    return !w[r].kind && !waits(r) && (enough(lost[r]) || enough(kept[r]));
  }
  static int woken_late(int r) { return w[r].kind > TIMED_OUT && enough(kept[r]) && THOSE(b, IN(w[b].first, r)); }
  static int suspects_of(void) {
    int named = THOSE(r, w[r].kind == GAVE_UP);
    EACH(r) if (by[r] && COUNT(accused(r)) == 1) named |= accused(r);
    if (!named) named = accuser >= 0 ? accused(accuser) : THOSE(r, is_missed(r));
    if (!named) named = THOSE(r, woken_late(r));
    EACH(b) if (!named && disputed[b]) named = BIT(b) | (disputed[b] & w[b].first ?: disputed[b] & -disputed[b]);
    return named;
  }

  static int may_be_decided(int named) {
    return THOSE(r, w[r].answer == WAITS && !w[r].awaited) &&
           THOSE(b, THOSE(r, IN(disputed[b], r) && named == (BIT(b) | BIT(r))));
  }
  static int all_explained(int named) {
    const int reports = THOSE(r, w[r].kind), missing = THOSE(r, w[r].peers & named);
    if (THOSE(r, w[r].kind == GAVE_UP)) return 1;
    if (accuser >= 0 && COUNT(by[accuser]) > 1 && COUNT(w[accuser].peers) < 3) return 1;
    if (!mute) return named ? !may_be_decided(named) : COUNT(reports) == ranks;
    if (COUNT(mute) > 1 || COUNT(named) != 1) return 0;
    return (missing & THOSE(r, w[r].kind == GONE)) == reports || (!early && missing);
  }

  static int may_lie(int r, int named) {
    return accuser >= 0 && THOSE(b, by[b] && IN(w[b].peers | by[b], r) && !(accused(b) & ~named));
  }
  static int may_be_late(int r, int named) { return enough(kept[r]) || kept[r] & named; }
  static int may_be_silent(int r) {
    const int missing = THOSE(b, w[b].kind <= GONE && IN(w[b].peers, r));
    const int sure = KEPT(DOUBTS) ? missing & THOSE(b, w[b].kind == GONE) : missing;
    return IN(sure, me) || enough(sure) || (!early && (missing || all_there));
  }
  static int is_accused(int r, int named) {
    if (w[r].kind == GAVE_UP || may_lie(r, named)) return 1;
    if (IN(mute, r)) return may_be_silent(r);
    return !waits(r) && (enough(lost[r]) || may_be_late(r, named) || IN(kept[r], me) || disputed[r] & named);
  }
  static int agrees(int named) {
    EACH(r) if (IN(named, r) && r != me && !is_accused(r, named)) return 0;
    const int spared = w[me].peers & ~named;
    if (!IN(named, me)) return SAW_LIE ? !spared : w[me].kind == ACCUSES || !(spared & mute);
    if (may_lie(me, named)) return !SAW_LIE || !spared;
    return w[me].kind == TIMED_OUT ? disputed[me] & named : !SAW_LIE && may_be_late(me, named);
  }

  /* A round of agree_on_verdict(), in each phase that the assumptions allow. Adds to `ends` what each
   * rank may put or believe, and what it may name if it contests. */
  static void look(struct Word bad, int all, int* ends) {
    EACH(r) w[r] = r == BAD ? bad : now.said[r];
    all_there = now.everybody || all;
    hear();
    const int own = suspects_of(), about_to_fail = THOSE(r, !w[r].kind && THOSE(b, IN(w[b].first, r))) & HONEST;
    const int is_due = !(mute & HONEST) || !KEPT(GIVES_TIME), is_over = is_due && (LIES || !about_to_fail);
    for (me = 0; me < BAD; ++me) for (early = !is_due; w[me].kind && early <= !!mute; ++early) {
      if (!STANDS(now.verdict)) ends[me] |= (is_over || all_explained(own)) << own;
      else for (int named = 0; named < BIT(COARSE ? BAD : ranks); ++named) {
        if (now.verdict != ANY && now.verdict != named) continue;
        const int is_alike = named == own && !IN(own, me) && !SAW_LIE, is_last = is_over && !early;
        if (agrees(named) || (is_last && is_alike) || !KEPT(CHECKS)) ends[me] |= BIT(named);
        else if (is_last) ends[me] |= BIT(CONTESTS + (own & ~BIT(me)));
      }
    }
  }

  /* The same for any words of a liar. Many states have the same words, so the result is kept. */
  static int ends_of(int rank) {
    static struct { char key[sizeof now.said + 2]; int ends[MOST]; } known[1 << 20], *slot;
    char key[sizeof slot->key] = {now.verdict, now.everybody};
    memcpy(key + 2, now.said, sizeof now.said);
    unsigned long hash = 0;
    for (int i = 0; i < sizeof key; ++i) hash = (hash + key[i]) * 0x9e3779b97f4a7c15;
    slot = known + (hash >> 44);
    if (!memcmp(slot->key, key, sizeof key)) return slot->ends[rank];
    memcpy(memset(slot, 0, sizeof *slot), key, sizeof key);
    if (!LIES) look(now.said[BAD], 0, slot->ends);
    /* That all must be there matters only while a rank is silent. */
    const int flags = !now.everybody && THOSE(r, r != BAD && !now.said[r].kind && !now.said[r].answer) ? 4 : 2;
    for (int kind = 0; LIES && kind <= GAVE_UP; ++kind)
      for (int peers = kind == ACCUSES; peers < BIT(kind % GAVE_UP ? ranks - (COARSE && kind != ACCUSES) : 0); ++peers)
        EACH(first) if (kind == TIMED_OUT && peers ? IN(peers, first) : !first)
          for (int flag = 0; flag < (kind ? flags : 1); ++flag) /* after a verdict; all must be there */
            for (int answer = kind && !(flag & 1) ? WAITS : 0; answer <= WAITS + ranks; ++answer) {
              look((struct Word){kind, peers, kind == TIMED_OUT ? peers & BIT(first) : 0, flag & 1,
                                 answer < WAITS ? answer : WAITS, BIT(answer) >> (WAITS + 1)},
                   flag >> 1, slot->ends);
            }
    return slot->ends[rank];
  }
};

#define MINE said[me]
#define ALARM (LIES || said[0].kind || said[1].kind || said[2].kind || said[3].kind)
#define THOSE_THAT(hold) ((hold(0) | hold(1) << 1 | hold(2) << 2) & HONEST)
#define MISS_ME(r) ((said[r].kind == TIMED_OUT && said[r].peers & BIT(me)) || said[r].awaited & BIT(me))
#define ARE_SILENT(r) (!said[r].kind && !said[r].answer)
#define MAY_WAIT(r) (said[r].kind || said[r].answer != HERE)
/* Assumption 2: those that may keep this rank waiting for long. */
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
  do /* It works, and its failure watch answers. */
  :: atomic { ALARM && !MINE.answer && !THOSE_THAT(MISS_ME) -> MINE.answer = HERE }
  :: atomic { ALARM && MINE.answer != WAITS -> MINE.answer = WAITS }
  :: atomic {
       ALARM && !STANDS(verdict) && !MINE.awaited ->
       options = SLOW_AHEAD; choose(); MINE.answer = WAITS; MINE.awaited = BIT(one); one = 0
     }
  :: atomic { /* It fails. */
       if
       :: MINE.answer != HERE && !(MINE.awaited & closed & HONEST) && KEPT(TIMES_OUT) ->
          options = (MINE.awaited -> MINE.awaited : SLOW_AHEAD); choose();
          MINE.kind = TIMED_OUT; MINE.first = BIT(one);
          if :: MINE.peers = BIT(one) :: MINE.peers = BIT(one) | SLOW fi
       :: closed ->
          options = closed; choose();
          MINE.kind = GONE;
          if :: MINE.peers = BIT(one) :: MINE.peers = closed fi
       :: LIES ->
          options = (COARSE -> BIT(BAD) : BIT(ranks) - 1); choose();
          MINE.kind = ACCUSES; MINE.peers = BIT(one) | BIT(BAD)
       fi;
       if :: MINE.kind != ACCUSES && !COARSE -> everybody = true :: true fi;
       if /* What nobody reads is dropped. */
       :: STANDS(verdict) && MINE.kind != ACCUSES -> MINE.peers = MINE.peers & (THOSE_THAT(ARE_SILENT) | BIT(BAD))
       :: !STANDS(verdict) -> MINE.answer = 0
       :: else
       fi;
       MINE.after_verdict = STANDS(verdict);
       closed = closed | (KEPT(STAYS) -> 0 : BIT(me));
       one = 0; break
     }
  od;
  do /* It judges. */
  :: atomic { MINE.after_verdict && !MINE.answer -> MINE.answer = HERE }
  :: atomic {
       c_expr { (ends_of(PRank->me)) } ->
       c_code { PRank->options = ends_of(PRank->me); }; choose();
       if :: STANDS(verdict) || COARSE -> goto ends :: else fi
     }
     atomic { /* Another verdict may have come meanwhile. */
       if
       :: verdict == NONE || verdict == UNREADABLE || verdict == one || !KEPT(FIRST) -> goto ends
       :: STANDS(verdict) -> one = 0
       fi
     }
  od;
  atomic { /* A jump into it is part of the step that jumps. */
    skip;
ends:
    one = (verdict == UNREADABLE && KEPT(REJECTS) -> CONTESTS + (one & ~BIT(me)) : one);
    assert(one % CONTESTS == 0 || one & BIT(BAD));  /* no honest rank is named without the bad one */
    assert(LIES || one == BIT(BAD));                /* all name exactly it, and none contests */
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
    closed = (STOPS -> 0 : BIT(BAD));
    if :: GIVES_UP -> said[BAD].kind = GAVE_UP; said[BAD].peers = BIT(BAD) :: else fi;
    for (r : 0 .. BAD - 1) { run Rank(r) }
  }
  do
  :: atomic { LIES && verdict == NONE -> if :: verdict = ANY :: !COARSE -> verdict = UNREADABLE fi }
  :: timeout -> assert(ended == HONEST); break
  od
}
