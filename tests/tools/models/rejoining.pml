/* SPDX-License-Identifier: MIT
 * Models whose state a new group takes: torch_ext/csrc/elastic/membership.cpp and
 * csrc/recovery/state_sources.cpp. Processes die at any moment and restart at step 0. In a failure,
 * any subset of the group may complete the step. Any majority of the processes may be the first to
 * join, while the others hang or start slowly. All processes are honest;
 * tests/tools/simulator/losses/state_sources_test.cpp adds a malicious one. */

#define MOST 5

/* The mutants, which the driver reads from these lines. */
#define ABSTAINS 1 /* mutant: restarted processes vote */
#define WAITS 2    /* mutant: a group is formed without a quorum of survivors */
#define REFUSES 3  /* mutant: the median step is taken although a survivor is far ahead */

#define KEPT(what) (mutant != what)

c_code {
  static int setting(const char* name) {
    const char* const value = getenv(name);
    return value ? atoi(value) : 0;
  }
};

/* Settings from the driver, which are constant during a search. */
byte ranks, calls, fate, mutant;

#define BIT(r) (1 << (r))
#define EVERYONE (BIT(ranks) - 1)
#define IN(set, r) (((set) >> (r)) & 1)
#define COUNT(set) (IN(set, 0) + IN(set, 1) + IN(set, 2) + IN(set, 3) + IN(set, 4))
#define IS_MOST(set) (2 * COUNT(set) > ranks)
/* The set of processes whose step passes the comparison `test`. */
#define STEP(test) \
  ((step[0] test) | (step[1] test) << 1 | (step[2] test) << 2 | (step[3] test) << 3 | (step[4] test) << 4)

byte step[MOST];
byte survivors; /* a set of processes, as is the next one */
byte group;     /* the processes that train; empty after a failure */
byte committed; /* the latest step that a whole group has held */
byte deaths;
bool went_back; /* a group has begun before the committed step */

hidden byte r_, latest_, median_, voters_;

inline set_step(set, value) {
  for (r_ : 0 .. MOST - 1) {
    if
    :: IN(set, r_) -> step[r_] = value
    :: else
    fi
  }
}

/* Computes the latest step in `set`, and the upper median of its steps. */
inline look_at(set) {
  latest_ = calls;
  do
  :: latest_ > 0 && !(set & STEP(== latest_)) -> latest_--
  :: else -> break
  od;
  median_ = 0;
  do
  :: set && 2 * COUNT(set & STEP(<= median_)) <= COUNT(set) -> median_++
  :: else -> break
  od
}

/* Forms a group when the processes `here` have joined. The rest are alive, and join within the
 * timeout. */
inline form(here) {
  voters_ = (KEPT(ABSTAINS) -> here & survivors : here);
  look_at(voters_);
  if
  :: KEPT(WAITS) && here != EVERYONE && !IS_MOST(here & survivors & STEP(+ 1 >= latest_)) &&
     !IS_MOST(here & survivors & STEP(== median_))
  :: else ->
     if
     :: KEPT(REFUSES) && median_ + 1 < latest_ && !IS_MOST(voters_ & STEP(== median_)) ->
        /* DriftError. Only survivors that were left behind can cause it. */
        assert(went_back || survivors & STEP(< committed))
     :: else ->
        if
        :: survivors & STEP(>= committed) ->
           assert(median_ >= committed || (median_ + 1 == committed && survivors & STEP(< committed)))
        :: else /* every process that held the step has died */
        fi;
        set_step(here, median_);
        went_back = went_back || median_ < committed;
        committed = median_;
        survivors = survivors | here;
        group = here
     fi
  fi
}

init {
  byte set;
  atomic {
    c_code {
      now.ranks = setting("RANKS");
      now.calls = setting("CALLS");
      now.mutant = setting("MUTANT");
      now.fate = setting("FATE");
    };
    survivors = EVERYONE;
    group = EVERYONE
  };
  do
  :: atomic {
       select (set : 0 .. EVERYONE);
       if
       :: group && set == group && committed < calls ->
          d_step { committed++; set_step(group, committed); skip }
       :: group && (set & group) == set && committed < calls ->
          d_step { set_step(set, committed + 1); group = 0 }
       :: COUNT(set) == 1 && deaths < fate && !(set & group) ->
          d_step { set_step(set, 0); survivors = survivors & ~set; deaths++ }
       :: !group && IS_MOST(set) -> d_step { form(set); skip }
       :: else
       fi;
       set = 0
     }
  od
}
