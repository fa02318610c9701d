# SPDX-License-Identifier: MIT
"""Finds bad ranks from the reports of steps. Ranks that see the same reports decide the same."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from operator import add, attrgetter
from typing import Literal, NamedTuple, TypeAlias

from byzccl._watch.peers import Events, Peers
from byzccl._watch.rule_traits import tolerated
from byzccl._watch.sights import UNSEEN, Reported, Sight, Sights
from byzccl.machine import Machine
from byzccl.options import LEAST_MAJORITY

Cause = Literal["frequent", "rare", "zeros", "altered", "order"]


class Limits(NamedTuple):
    """The thresholds at which a rank becomes a suspect."""

    threshold: float = 9.0
    """A rank is an outlier if its reach exceeds this many times the typical reach M. 9 means three
    times as far away as most ranks."""
    k: int = 3
    """A rank becomes a suspect if it is an outlier in k of the last m steps."""
    m: int = 20
    """The length of that window, in steps that measured distances."""

    @property
    def lasting(self) -> int:
        """The number of consecutive outlier steps that rules out chance.

        k is not enough, because healthy ranks with small batches reach it.
        """
        return max(self.k, self.m // 2)

    @property
    def huge(self) -> float:
        """The threshold of a huge outlier, which is ten times as far away as an ordinary one."""
        return 100 * self.threshold

    @property
    def settled(self) -> int:
        """After this many steps, the ranks have shown what is common in their data."""
        return 5 * self.m

    @property
    def long(self) -> int:
        """A rank is also a suspect if it is a huge outlier in k of this many steps."""
        return 50 * self.m


@dataclass(frozen=True)
class RankRecord:
    """The record of one rank."""

    rank: int
    """The rank in the process group."""
    host: str
    gpu: str
    """The GPU's UUID, as `nvidia-smi -L` lists it; empty on the CPU."""
    suspect_since: int | None
    """The step at which the rank became a suspect; None if it is not a suspect now."""
    ignored: bool
    """Whether the rank's gradient is left out, as a faulty device or by the policy "ignore"."""
    exclusion_rate: float
    """The share of steps in which the rank got no weight while others did. By itself this does not
    indicate a fault: krum leaves out all ranks but one."""
    streak: int
    """The number of consecutive steps, up to the last, in which it was an outlier or not finite."""
    score: float
    """The rule's score for the rank in the last step that measured distances; NaN before that."""
    reach: float
    """The squared distance to its (n - f - 1)-th nearest neighbour in that step; NaN before
    that."""
    times_farther: float
    """How many times farther away than most ranks it was in that step; NaN before that."""
    not_finite: int
    """Steps in which its gradient had a NaN or an infinity, or overflowed a distance."""
    first_bad_step: int | None
    """The first step in which it was an outlier, not finite or exactly zero; None if there is
    none."""
    recently: int
    """In how many of the last m steps it was an outlier or not finite."""
    bad_parameter: str = ""
    """The first parameter whose gradient was not finite, at the first such step, as reported by the
    rank itself; empty without a report. Under FSDP it is a module that fully_shard was applied
    to."""
    bad_bucket: int | None = None
    """DDP's bucket with that parameter; None under FSDP."""
    bad_parameters: int = 0
    """How many parameters were not finite in that step; 0 if they were not counted."""
    kind: str = "rank"
    """It is "replica" under HSDP and "voter" with `ranks_per_voter`; `rank` then numbers those."""
    member: int | None = None
    """The rank inside a suspect voter whose norm explains the voter's deviation, if there is one.
    `host` and `gpu` are then its own."""
    reason: str = ""
    """Why it became a suspect, as written in the log; empty if it is not a suspect."""
    deviating_parameter: str = ""
    """The parameter in which a suspect's gradient deviated most, as reported by the rank itself;
    empty without a report. Under FSDP it is a module that fully_shard was applied to."""
    zeros: int = 0
    """In how many of the last m steps its gradient was exactly zero while the others' were not."""
    huge_outliers: int = 0
    """In how many of the last 50 m steps it was a huge outlier, not counting frequent ones."""
    flagged_rate: float = 0.0
    """The share of steps in which guarded_mean or clipped_mean treated it as an outlier."""
    enforced: bool = True
    """False under `enforce=False`. The two rates then say what the rule would have done."""
    verdict: str = ""
    """The outcome of its last check that was not "healthy"; empty if there is none.
    "device" stays until the rank is released."""
    job_rank: int | None = None
    """The rank in the whole job of this rank or of `member`, as messages show it. Unlike `rank` it
    stays the same after a rejoin. None for a replica, and for a voter without a `member`."""
    only_warns: bool = False
    """Whether it is a suspect on evidence that unusual data gives too, on which no policy acts."""

    def __str__(self) -> str:
        machine = Machine(self.host, self.gpu)
        if self.member is not None:
            return f"rank {self._shown(self.member)} ({machine}) of {self.kind} {self.rank}"
        return f"{self.kind} {self._shown(self.rank)} ({machine})"

    def _shown(self, rank: int) -> int:
        return rank if self.job_rank is None else self.job_rank


class Spell(NamedTuple):
    """A run of consecutive steps in which a rank was an outlier."""

    steps: int
    last: int
    times_farther: float
    """The value in the last step of the run."""


class _Evidence(NamedTuple):
    """The steps of a sliding window in which one criterion applied to a rank."""

    history: int = 0
    """One bit for each step, with the newest in the lowest place."""
    holds: bool = False
    """Set once enough bits of `history` are set, and cleared when `unusual` is empty."""
    unusual: int = 0
    """Those bits of `history` at which the rank stood out from its peers."""

    def after(self, bad: bool, needed: int, window: int, stands_out: bool = True) -> _Evidence:
        if not (bad or self.history):
            return self
        mask, counts = (1 << window) - 1, bad and stands_out
        history, unusual = (self.history << 1 | bad) & mask, (self.unusual << 1 | counts) & mask
        enough = counts and history.bit_count() >= needed
        return _Evidence(history, unusual != 0 and (self.holds or enough), unusual)


_NO_EVIDENCE = _Evidence()


class _State(NamedTuple):
    """The accumulated state of one rank."""

    streak: int = 0
    not_finite: int = 0
    first_bad: int | None = None
    since: int | None = None
    last: Sight = UNSEEN
    far: int = 0
    """The number of consecutive steps in which it was an outlier with a finite ratio."""
    lasted: Spell | None = None
    """The newest Spell of at least `Limits.lasting` steps; reset when `frequent` no longer
    holds."""
    flagged: int = 0
    member: int | None = None
    """The `member` of the newest Sight that had one."""
    frequent: _Evidence = _Evidence()
    """It is an outlier in k of m steps, or not finite once."""
    rare: _Evidence = _Evidence()
    """It is a huge outlier in k of `Limits.long` steps."""
    zeros: _Evidence = _Evidence()
    """Its gradient is zero in k of m steps."""
    altered: _Evidence = _Evidence()
    """The rule has flagged it in `Limits.lasting` of m steps. This only warns."""
    finding: str = ""
    """What the order test says about it. This only warns."""

    @property
    def is_firm(self) -> bool:
        """Whether it is a suspect on evidence on which a policy may act."""
        return self.frequent.holds or self.rare.holds or self.zeros.holds

    @property
    def is_at_rest(self) -> bool:
        """Whether a step in which the rank is ordinary would change only `last`."""
        kinds = self.frequent, self.rare, self.zeros, self.altered
        return self.since is None and not any(kind.history for kind in kinds)

    def after(
        self, step: int, sight: Sight, limits: Limits, finding: str, stands_out: bool
    ) -> _State:
        bad = sight.is_outlier(limits.threshold)
        streak, last, far, lasted = self.streak, self.last, self.far, self.lasted
        frequent, rare, zeros = self.frequent, self.rare, self.zeros
        if bad or not math.isnan(sight.ratio):  # The step measured distances.
            streak, last = streak + 1 if bad else 0, sight
            # While a GradScaler searches for its scale, healthy ranks overflow until steps fail.
            at_once = not sight.finite and not sight.failed
            frequent = frequent.after(bad, 1 if at_once else limits.k, limits.m, stands_out)
            # Healthy ranks can have infinite ratios: they overflow under a GradScaler, and under
            # Join they differ from the zeros of those that have run out of data.
            finite_outlier = bad and math.isfinite(sight.ratio)
            far = far + 1 if finite_outlier else 0
            if not frequent.holds:
                lasted = None
            elif far >= limits.lasting:
                lasted = Spell(far, step, math.sqrt(sight.ratio))
            if frequent.holds and not rare.holds:
                rare = _Evidence()  # A single burst must not keep it a suspect for the long window.
            elif finite_outlier or rare.history:
                huge = finite_outlier and sight.ratio > limits.huge
                rare = rare.after(huge, limits.k, limits.long, stands_out)
        if sight.zero is not None:
            zeros = zeros.after(sight.zero, limits.k, limits.m, stands_out)
        since, altered = None, _NO_EVIDENCE
        if frequent.holds or rare.holds or zeros.holds:
            # Firm evidence makes it a new suspect, even if weaker evidence has named it before.
            since, finding = self.since if self.is_firm else step, ""
        else:
            altered = self.altered.after(sight.flagged, limits.lasting, limits.m)
            if altered.holds or finding:
                since = step if self.since is None or self.is_firm else self.since
        first_bad = step if (bad or sight.zero) and self.first_bad is None else self.first_bad
        return _State(
            streak, self.not_finite + (not sight.finite), first_bad,
            since, last, far, lasted, self.flagged + sight.flagged,
            self.member if sight.member is None else sight.member, frequent, rare, zeros, altered,
            finding,
        )  # fmt: skip


# The kinds of events. _LEFT_OUT is _NOT_FINITE in a step that did not fail. From _OUTLIER on, each
# is ten times as far away as the one before.
_ZERO, _NOT_FINITE, _LEFT_OUT, _OUTLIER, _HUGE, _KINDS = 0, 1, 2, 3, 4, 7

_Past: TypeAlias = tuple[Events, ...]
"""A rank's events of each kind."""

_NO_PAST: _Past = (Events(),) * _KINDS


def _size(sight: Sight, limits: Limits) -> int | None:
    """Returns how many kinds of outlier the rank is; None if it has no finite distance."""
    if math.isnan(sight.ratio) or not sight.finite:
        return None
    if sight.ratio <= limits.threshold:
        return 0
    if math.isinf(sight.ratio):  # Most ranks are equal, and the difference may be tiny.
        return 1
    return sum(sight.ratio > limits.threshold * 100.0**size for size in range(_KINDS - _OUTLIER))


@lru_cache(maxsize=16)  # Ranks without events have equal pasts.
def _past_after(
    past: _Past, is_zero: bool, overflows: bool, failed: bool, size: int | None, window: int
) -> _Past:
    """Unlike in a Sight, `is_zero` and `overflows` also hold if they do for most ranks."""
    happened = is_zero, overflows, overflows and not failed
    first = tuple(past[kind].after(each, window) for kind, each in enumerate(happened))
    if size is None:
        return first + past[_OUTLIER:]
    return first + tuple(each.after(i < size, window) for i, each in enumerate(past[_OUTLIER:]))


@lru_cache(maxsize=16)
def _past_after_rest(past: _Past, steps: int, measured: int, window: int) -> _Past:
    """Adds steps without an event, of which `measured` have measured distances."""
    return tuple(
        each.after_none(steps if kind < _OUTLIER else measured, window)
        for kind, each in enumerate(past)
    )


def may_be_scaled(reports: Sequence[Reported]) -> bool:
    """Returns whether most gradients are as large as a GradScaler makes them.

    It raises its scale until float16 overflows, and some healthy rank is then the first.
    """
    reaches = (each.typical_step_reach or each.typical_reach for each in reports)
    return any(1e6 < reach < math.inf for reach in reaches)


def _cleared(past: _Past) -> _Past:
    """The events of a former suspect must not excuse the next faulty rank."""
    return tuple(Events(0, events.steps) for events in past)


def _standing_out(
    pasts: Sequence[_Past], bad: Collection[int], trusted: Collection[int], f: int, limits: Limits
) -> set[int]:
    """Returns those of the `bad` ranks of the newest step whose peers are so far less often."""
    k, settled = limits.k, limits.settled
    compared: dict[int, Peers] = {}

    def peers(kind: int) -> Peers:
        if kind not in compared:
            events = [past[kind] for past in pasts]
            compared[kind] = Peers(events, trusted, k, f, (limits.m, settled, limits.long))
        return compared[kind]

    def stands_out(rank: int, kind: int, own: Events) -> bool:
        if kind == _NOT_FINITE and (peers(kind).is_first(rank) or peers(kind).is_alone(rank)):
            return True
        if own.bits.bit_count() < k:
            return False
        # Early in a job, the peers may just not have drawn a rare sample yet.
        is_clear = own.streak >= k or own.steps >= settled or kind > _HUGE or kind == _LEFT_OUT
        # Heavy tails give the peers somewhat smaller outliers first.
        similar = kind - 1 if kind > _OUTLIER else kind
        return (is_clear and peers(similar).is_alone(rank)) or peers(kind).is_far_ahead(rank)

    return {
        rank
        for rank in bad
        for kind, own in enumerate(pasts[rank])
        if own.bits & 1 and stands_out(rank, kind, own)
    }


class _Clock(NamedTuple):
    steps: int = 0
    measured: int = 0
    """How many of the steps have measured distances."""


class _Entry(NamedTuple):
    """What was known of one rank at some time. It has been ordinary in all steps since then."""

    state: _State = _State()
    past: _Past = _NO_PAST
    time: _Clock = _Clock()


class _Books(NamedTuple):
    """A step updates only the entries of unusual and active ranks: usually none."""

    entries: list[_Entry]
    excluded: list[int]
    """For each rank, the steps in which it got no weight."""
    active: Sequence[int] = ()
    """The ranks whose state is not at rest, ascending. All suspects are among them."""
    next_step: int = 0
    time: _Clock = _Clock()
    sights: Sights | Sequence[Sight] = ()
    """The observations of the last step."""
    measured: Sights | Sequence[Sight] = ()
    """Those of the last step that measured distances."""
    enforced: bool = True

    def state(self, rank: int) -> _State:
        state, _, time = self.entries[rank]
        if time.measured == self.time.measured:
            return state
        return state._replace(last=self.measured[rank])

    def past(self, rank: int, window: int) -> _Past:
        (_, past, then), now = self.entries[rank], self.time
        return _past_after_rest(past, now.steps - then.steps, now.measured - then.measured, window)

    def active_states(self) -> list[tuple[int, _State]]:
        return [(rank, self.entries[rank].state) for rank in self.active]


class Suspicion:
    """Tracks the evidence against each of n ranks."""

    def __init__(
        self, n: int, limits: Limits, kind: str = "rank", is_relative: bool = False
    ) -> None:
        """`kind` is as in RankRecord. With `is_relative`, only what the peers lack is evidence."""
        self.limits = limits
        self._kind, self._is_relative = kind, is_relative
        # This is replaced as a whole, so an exception from a signal handler leaves a consistent
        # state.
        self._books = _Books([_Entry()] * n, [0] * n)

    @property
    def next_step(self) -> int:
        """The first step that has not been observed."""
        return self._books.next_step

    def observe(
        self,
        step: int,
        reports: Sequence[Reported],
        ignored: Collection[int] = (),
        expects_zeros: bool = False,
        findings: Mapping[int, str] | None = None,
        faulty: Collection[int] = (),
    ) -> Sights:
        """Processes one step, given a report for each of its reductions.

        The state of `ignored` ranks does not change. With `expects_zeros`, as under Join, a
        gradient of zeros is not a fault. `findings` are those of the order test. The ignored ranks
        that are `faulty` count as excluded.
        """
        books, findings = self._books, findings or {}
        sights = Sights(reports, self.limits.threshold, ignored, expects_zeros, faulty)
        changing = sorted({*sights.unusual, *books.active, *findings})
        pasts, standing_out = self._compare(reports, sights, changing)
        now = _Clock(books.time.steps + 1, books.time.measured + sights.is_measured)
        entries = books.entries.copy()
        for rank in changing:
            old, past, finding = books.state(rank), pasts[rank], findings.get(rank, "")
            new = old.after(step, sights[rank], self.limits, finding, rank in standing_out)
            entries[rank] = _Entry(
                new, _cleared(past) if old.is_firm and not new.is_firm else past, now
            )
        self._books = _Books(
            entries=entries,
            excluded=list(map(add, books.excluded, sights.exclusions())),
            active=[rank for rank in changing if not entries[rank].state.is_at_rest],
            next_step=step + 1,
            time=now,
            sights=sights,
            measured=sights if sights.is_measured else books.measured,
            enforced=reports[0].enforced,
        )
        return sights

    def _compare(
        self, reports: Sequence[Reported], sights: Sights, changing: Sequence[int]
    ) -> tuple[dict[int, _Past], Collection[int]]:
        """Returns these ranks' pasts after a step, and those against which it can be evidence."""
        books, window, ranks, bad = self._books, self.limits.long, range(len(sights)), []
        if not (self._is_relative and changing):
            return dict.fromkeys(changing, _NO_PAST), ranks
        pasts = {rank: books.past(rank, window) for rank in changing}
        failed = any(each.failed for each in reports)
        # A step in which all ranks overflow blames none of them.
        all_overflow = failed and all(each.finite for each in sights)
        for rank in pasts.keys() - sights.unseen:
            sight, is_zero = sights[rank], rank in sights.zeros
            size, overflows = _size(sight, self.limits), all_overflow or not sight.finite
            pasts[rank] = _past_after(pasts[rank], is_zero, overflows, failed, size, window)
            if size or sight.zero or not sight.finite:
                bad.append(rank)
        if bad and may_be_scaled(reports):
            often, kind = 2 * self.limits.k, _NOT_FINITE if failed else _LEFT_OUT
            counts = {rank: pasts[rank][kind].bits.bit_count() for rank in bad}
            bad = [rank for rank in bad if sights[rank].finite or counts[rank] >= often]
        if not bad:
            return pasts, ()
        every = [
            pasts.get(rank)
            or _past_after_rest(books.past(rank, window), 1, sights.is_measured, window)
            for rank in ranks
        ]
        trusted = set(ranks).difference(sights.unseen, self.firm_suspects())
        f = tolerated(reports[0].rule, len(ranks))
        return pasts, _standing_out(every, bad, trusted, f, self.limits)

    def suspects(self) -> list[int]:
        return [rank for rank, state in self._books.active_states() if state.since is not None]

    def flagged(self) -> int:
        """Returns how many gradients the rule has treated as outliers."""
        return sum(map(attrgetter("state.flagged"), self._books.entries))

    def firm_suspects(self) -> list[int]:
        """Returns the suspects on which a policy may act."""
        return [rank for rank, state in self._books.active_states() if state.is_firm]

    def lasting(self) -> dict[int, Spell]:
        """Returns the suspects that were outliers for too long to be chance, with their spells.

        It includes only ranks that were measured in the last step, because ranks may learn of a
        loss one step apart.
        """
        states, sights = self._books.active_states(), self._books.sights
        return {r: s.lasted for r, s in states if s.lasted and not math.isnan(sights[r].reach)}

    def since(self, rank: int) -> int | None:
        """Returns the step at which the rank became a suspect, or None if it is not one."""
        return self._books.state(rank).since

    def is_near(self, rank: int) -> bool:
        """Returns whether one more bad step with a finite gradient can make it a firm suspect."""
        state = self._books.state(rank)
        counts = (kind.history.bit_count() for kind in (state.frequent, state.rare, state.zeros))
        return not state.is_firm and max(counts) + 1 >= self.limits.k

    def sight(self, rank: int) -> Sight:
        """Returns the observation of the rank in the last step."""
        return self._books.sights[rank]

    def cause(self, rank: int) -> Cause:
        """Returns the criterion that makes the rank a suspect."""
        state = self._books.state(rank)
        if not state.is_firm:
            return "altered" if state.altered.holds else "order"
        return "zeros" if state.zeros.holds else "frequent" if state.frequent.holds else "rare"

    def finding(self, rank: int) -> str:
        """Returns what the order test says about the rank, or ""."""
        return self._books.state(rank).finding

    def is_blind(self) -> bool:
        """Returns whether steps were observed, but none has measured distances between ranks."""
        books = self._books
        if len(books.entries) < LEAST_MAJORITY:  # Distances would not identify anybody either.
            return False
        states = map(books.state, range(len(books.entries)))
        return books.time.steps > 0 and all(math.isnan(state.last.ratio) for state in states)

    def forgive(self, rank: int) -> None:
        """Clears the rank's state."""
        books, entries = self._books, self._books.entries.copy()
        entries[rank] = _Entry(_State(), _cleared(books.past(rank, self.limits.long)), books.time)
        excluded = [0 if r == rank else count for r, count in enumerate(books.excluded)]
        self._books = books._replace(entries=entries, excluded=excluded)

    def record(self, rank: int, machine: Machine, ignored: bool) -> RankRecord:
        books = self._books
        state = books.state(rank)
        return RankRecord(
            rank=rank,
            host=machine.host,
            gpu=machine.gpu,
            suspect_since=state.since,
            ignored=ignored,
            exclusion_rate=books.excluded[rank] / max(1, books.time.steps),
            streak=state.streak,
            score=state.last.score,
            reach=state.last.reach,
            times_farther=math.sqrt(state.last.ratio),
            not_finite=state.not_finite,
            first_bad_step=state.first_bad,
            recently=state.frequent.history.bit_count(),
            kind=self._kind,
            member=None if state.since is None else state.member,
            zeros=state.zeros.history.bit_count(),
            huge_outliers=state.rare.history.bit_count(),
            flagged_rate=state.flagged / max(1, books.time.steps),
            enforced=books.enforced,
            only_warns=state.since is not None and not state.is_firm,
        )
