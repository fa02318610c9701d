# SPDX-License-Identifier: MIT
"""Finds bad ranks by the reports of steps. Ranks that see the same reports decide alike."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import torch

from byzccl.machine import Machine

Floats = Sequence[float] | torch.Tensor


class Reported(Protocol):
    """The fields that are read of a byzccl.Report, or of the library's own."""

    @property
    def rule(self) -> str: ...
    @property
    def n(self) -> int: ...
    @property
    def failed(self) -> bool: ...
    @property
    def typical_reach(self) -> float: ...
    @property
    def weights(self) -> Floats: ...
    @property
    def scores(self) -> Floats: ...
    @property
    def reach(self) -> Floats: ...
    @property
    def distances(self) -> Floats: ...
    @property
    def waits(self) -> Floats: ...
    @property
    def healed(self) -> Sequence[tuple[int, Sequence[int]]]: ...


class Limits(NamedTuple):
    """From when on a rank is a suspect."""

    threshold: float = 9.0
    """It is far out if its reach exceeds this many times M: 9 is three times as far as most."""
    k: int = 3
    """In so many ..."""
    m: int = 20
    """... of the last so many steps that measured distances."""

    @property
    def lasting(self) -> int:
        """So many steps in a row far out are no chance. Good ranks with small batches reach k."""
        return max(self.k, self.m // 2)


@dataclass(frozen=True)
class RankRecord:
    """The record of one rank."""

    rank: int
    """In the group."""
    host: str
    gpu: str
    """The GPU's UUID, as `nvidia-smi -L` lists it; empty on the CPU."""
    suspect_since: int | None
    """The step at which it became a suspect; None if it is none now."""
    ignored: bool
    """Its gradient counts no more."""
    exclusion_rate: float
    """Part of the steps in which it got no weight while others did. No sign of a fault by itself:
    krum leaves out all ranks but one."""
    streak: int
    """Steps in a row, up to the last one, in which it was far out or not finite."""
    score: float
    """The rule's, in the last step that measured distances; NaN before."""
    reach: float
    """The squared distance at which it saw n - f - 1 others, in that step; NaN before."""
    times_farther: float
    """How many times farther out than most ranks it was then; NaN before."""
    not_finite: int
    """Steps in which its gradient had a NaN or an infinity, or overflowed a distance."""
    first_bad_step: int | None
    """The first in which it was far out or not finite."""
    recently: int
    """In how many of the last m steps that was so."""
    bad_parameter: str = ""
    """The first parameter whose gradient was not finite, at the first such step, as the rank itself
    has said; empty if it has not. Under FSDP a module that fully_shard was applied to."""
    bad_bucket: int | None = None
    """DDP's bucket with that parameter; None under FSDP."""
    bad_parameters: int = 0
    """How many parameters were not finite in that step; 0 if nobody has counted them."""
    kind: str = "rank"
    """Under HSDP "replica": then `rank` is the replica's number."""

    def __str__(self) -> str:
        return f"{self.kind} {self.rank} ({Machine(self.host, self.gpu)})"


class Sight(NamedTuple):
    """One rank in one step."""

    excluded: bool
    finite: bool
    ratio: float
    """Its reach as a multiple of M; NaN if nothing was measured."""
    reach: float = math.nan
    score: float = math.nan
    failed: bool = False
    """The whole step was given up: more than f ranks were broken."""


UNSEEN = Sight(excluded=False, finite=True, ratio=math.nan)


class Spell(NamedTuple):
    """Steps in a row in which a rank was far out."""

    steps: int
    last: int
    times_farther: float
    """In the last one."""


class _State(NamedTuple):
    """One rank over the steps."""

    excluded: int = 0
    streak: int = 0
    history: int = 0
    """A bit for each of the last m steps that measured distances, the newest lowest: 1 is bad."""
    not_finite: int = 0
    first_bad: int | None = None
    since: int | None = None
    last: Sight = UNSEEN
    far: int = 0
    """Steps in a row in which it was far out, by a finite ratio."""
    lasted: Spell | None = None
    """The newest of `Limits.lasting` steps or more; None again once it is well."""

    def after(self, step: int, sight: Sight, limits: Limits) -> _State:
        excluded = self.excluded + sight.excluded
        if sight.finite and math.isnan(sight.ratio):
            return self._replace(excluded=excluded)
        bad = not sight.finite or sight.ratio > limits.threshold
        history = (self.history << 1 | bad) & ((1 << limits.m) - 1)
        since = self.since if history else None
        # While a GradScaler looks for its scale, gradients of good ranks overflow until steps fail.
        at_once = not sight.finite and not sight.failed
        if since is None and (at_once or (bad and history.bit_count() >= limits.k)):
            since = step
        first_bad = step if bad and self.first_bad is None else self.first_bad
        # Good ranks have infinite ratios: they overflow under a GradScaler, and under Join they
        # differ from the zeros of those that have run out of data.
        far = self.far + 1 if bad and math.isfinite(sight.ratio) else 0
        lasted = None if since is None else self.lasted
        if far >= limits.lasting:
            lasted = Spell(far, step, math.sqrt(sight.ratio))
        return _State(
            excluded, self.streak + 1 if bad else 0, history, self.not_finite + (not sight.finite),
            first_bad, since, sight, far, lasted,
        )  # fmt: skip


class _Books(NamedTuple):
    next_step: int
    steps: int
    ranks: list[_State]
    sights: Sequence[Sight] = ()
    """Of the last step."""


class Suspicion:
    """Keeps the books of n ranks."""

    def __init__(self, n: int, limits: Limits, kind: str = "rank") -> None:
        """`kind` is as in RankRecord."""
        self.limits = limits
        self._kind = kind
        # Replaced as a whole: what a signal's handler raises leaves the old one or the new one.
        self._books = _Books(0, 0, [_State()] * n)

    @property
    def next_step(self) -> int:
        """The first that has not been observed."""
        return self._books.next_step

    def observe(
        self, step: int, reports: Sequence[Reported], ignored: Collection[int] = ()
    ) -> list[Sight]:
        """Takes in one step, with a report for each of its reductions. Of several, a rank's worst
        one counts. Ranks that are `ignored` stay as they were."""
        books = self._books
        sights = [max(several, key=_badness) for several in zip(*map(see, reports), strict=True)]
        for rank in ignored:
            sights[rank] = UNSEEN
        pairs = zip(books.ranks, sights, strict=True)
        after = [state.after(step, sight, self.limits) for state, sight in pairs]
        self._books = _Books(step + 1, books.steps + 1, after, sights)
        return sights

    def suspects(self) -> list[int]:
        return [rank for rank, state in enumerate(self._books.ranks) if state.since is not None]

    def lasting(self) -> dict[int, Spell]:
        """The suspects that were far out for too long to be so by chance, and when that was.

        Only those that the last step has seen: ranks may learn of a loss one step apart.
        """
        pairs = enumerate(zip(self._books.ranks, self._books.sights, strict=False))
        return {r: s.lasted for r, (s, sight) in pairs if s.lasted and not math.isnan(sight.reach)}

    def is_blind(self) -> bool:
        """No step so far has measured distances between ranks."""
        books = self._books
        return books.steps > 0 and all(math.isnan(state.last.ratio) for state in books.ranks)

    def forgive(self, rank: int) -> None:
        """It begins anew, as if nothing had been."""
        ranks = [_State() if r == rank else s for r, s in enumerate(self._books.ranks)]
        self._books = self._books._replace(ranks=ranks)

    def record(self, rank: int, machine: Machine, ignored: bool) -> RankRecord:
        books = self._books
        state = books.ranks[rank]
        return RankRecord(
            rank=rank,
            host=machine.host,
            gpu=machine.gpu,
            suspect_since=state.since,
            ignored=ignored,
            exclusion_rate=state.excluded / max(1, books.steps),
            streak=state.streak,
            score=state.last.score,
            reach=state.last.reach,
            times_farther=math.sqrt(state.last.ratio),
            not_finite=state.not_finite,
            first_bad_step=state.first_bad,
            recently=state.history.bit_count(),
            kind=self._kind,
        )


def see(report: Reported) -> list[Sight]:
    """Each rank of one reduction."""
    n, M = report.n, report.typical_reach
    weights, reach, scores = (listed(x) for x in (report.weights, report.reach, report.scores))
    if report.failed:
        return _see_failure(n, listed(report.distances))
    excluded = [weight == 0 for weight in weights] if len(weights) == n else [False] * n
    if len(reach) != n:  # a rule without distances, or with those between buckets
        return [Sight(out, True, math.nan) for out in excluded]
    return [
        Sight(out, r != math.inf, _ratio(r, M), r, score)
        for out, r, score in zip(excluded, reach, scores, strict=True)
    ]


def _ratio(reach: float, M: float) -> float:
    if M > 0:
        return reach / M
    return math.inf if reach > 0 else 1.0  # most ranks are equal


def _see_failure(n: int, distances: list[float]) -> list[Sight]:
    """More than f ranks are broken, and so all count as broken. Those are to blame that are
    infinitely far from everybody; if that is true of all, nobody can tell."""
    rows = [distances[n * i : n * i + n] for i in range(n)] if len(distances) == n * n else []
    finite = [any(d < math.inf for j, d in enumerate(row) if j != i) for i, row in enumerate(rows)]
    if not any(finite):
        return [UNSEEN] * n
    return [Sight(False, good, math.nan if good else math.inf, failed=True) for good in finite]


def _badness(sight: Sight) -> tuple[bool, float]:
    return not sight.finite, -1.0 if math.isnan(sight.ratio) else sight.ratio


def listed(values: Floats) -> list[float]:
    """As plain numbers."""
    if isinstance(values, torch.Tensor):
        found: list[float] = values.flatten().tolist()
        return found
    return list(values)
