/* SPDX-License-Identifier: MIT
 * Part of verdict.pml: what a rank concludes from the reports and answers on the store. The
 * functions have the same names as those in csrc/faults/. */

c_code {
  \#define EACH(r) for (int r = 0; r < ranks; ++r)
  \#define THOSE(r, holds) ({ int set = 0; EACH(r) set |= !!(holds) << r; set; })
  \#define COUNT(set) ((int)(0x4332322132212110 >> 4 * (set) & 15))
  \#define IN(set, r) ((set) >> (r) & 1)
  \#define SAW_LIE (w[me].kind == ACCUSES && COUNT(w[me].peers) == 1)
  static struct Word w[MOST]; /* the entries as a rank reads them */
  static int ranks, fate, mutant, me, early, all_there, is_stuck, accuser, mute; /* the silent ranks */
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
  /* A report says whether its rank has waited long. By assumption 2, these ranks have. */
  static int has_waited(int r) {
    return w[r].kind == TIMED_OUT || (r != BAD && w[r].kind && THOSE(b, b != BAD && IN(late(b) | w[b].awaited, r)));
  }

  /* ReportReader, kept_waiting_by(), lost_by(), accusations_in() and lateness_disputes_in(). */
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
  static int is_late_by_admission(int r) {
    return w[r].behind && KEPT(ADMITS) &&
           THOSE(b, w[b].kind == TIMED_OUT && !w[b].after_verdict && !w[b].behind && (all_there || IN(w[b].peers, r)));
  }
  /* A rank is stuck on the peer that it timed out on or awaits, unless the malicious rank omits
   * it. */
  static int stuck_on(int r) { return w[r].kind && !w[r].after_verdict ? w[r].first : w[r].awaited; }
  static int circle(void) {
    int seen = 0, r = BAD;
    for (; !IN(seen, r) && stuck_on(r); r = __builtin_ctz(stuck_on(r))) seen |= BIT(r);
    return is_stuck && r == BAD && COUNT(seen) > 1 && COUNT(seen) < 4 ? seen : 0;
  }
  static int suspects_of(void) {
    int named = THOSE(r, w[r].kind == GAVE_UP);
    EACH(r) if (by[r] && COUNT(accused(r)) == 1) named |= accused(r);
    if (!named) named = accuser >= 0 ? accused(accuser) : THOSE(r, is_missed(r));
    if (!named) named = THOSE(r, woken_late(r));
    if (!named) named = THOSE(r, is_late_by_admission(r));
    EACH(b) if (!named && disputed[b]) named = BIT(b) | (disputed[b] & w[b].first ?: disputed[b] & -disputed[b]);
    return named ?: circle();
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
    if (w[r].kind == GAVE_UP || may_lie(r, named) || is_late_by_admission(r)) return 1;
    if (IN(mute, r)) return may_be_silent(r);
    return !waits(r) && (enough(lost[r]) || may_be_late(r, named) || IN(kept[r], me) || disputed[r] & named);
  }
  static int agrees(int named) {
    const int spared = w[me].peers & ~named;
    if (named && (KEPT(WHOLE) ? named == circle() : !(named & ~circle()))) return !SAW_LIE || !spared;
    EACH(r) if (IN(named, r) && r != me && !is_accused(r, named)) return 0;
    if (!IN(named, me)) return SAW_LIE ? !spared : w[me].kind == ACCUSES || named || !(spared & mute);
    if (may_lie(me, named)) return !SAW_LIE || !spared;
    return w[me].kind == TIMED_OUT ? disputed[me] & named : !SAW_LIE && may_be_late(me, named);
  }

  /* Runs a round of agree_on_verdict() in each phase that the assumptions allow. Adds to `ends` the
   * verdicts that each rank may write or accept, and the ranks that it may blame if it contests. */
  static void judge(int* ends) {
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

  static void look(struct Word bad, int all, int* ends) {
    EACH(r) w[r] = r == BAD ? bad : now.said[r];
    all_there = now.everybody || all, is_stuck = 1;
    hear();
    judge(ends);
    if (circle()) is_stuck = 0, judge(ends);
  }

  /* Runs look() for all possible entries of the malicious rank. The result is cached, because many
   * states have the same entries. */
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
    /* Whether all ranks must be present matters only while a rank is silent. */
    const int flags = !now.everybody && THOSE(r, r != BAD && !now.said[r].kind && !now.said[r].answer) ? 4 : 2;
    for (int kind = 0; LIES && kind <= GAVE_UP; ++kind)
      for (int peers = kind == ACCUSES; peers < BIT(kind % GAVE_UP ? ranks - (COARSE && kind != ACCUSES) : 0); ++peers)
        EACH(first) if (kind == TIMED_OUT && peers ? IN(peers, first) : !first)
          for (int flag = 0; flag < (kind ? flags : 1); ++flag) /* after_verdict; everybody */
            for (int answer = kind && !(flag & 1) ? WAITS : 0; answer <= WAITS + ranks; ++answer) {
              for (int behind = 0; behind <= (!COARSE && (kind || answer)); ++behind)
                look((struct Word){kind, peers, kind == TIMED_OUT ? peers & BIT(first) : 0, flag & 1,
                                   answer < WAITS ? answer : WAITS, BIT(answer) >> (WAITS + 1), behind},
                     flag >> 1, slot->ends);
            }
    return slot->ends[rank];
  }
};
