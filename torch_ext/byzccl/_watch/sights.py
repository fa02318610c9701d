# SPDX-License-Identifier: MIT
"""The observations of the ranks in one step, which the core derives from the step's reports."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from statistics import median_low
from typing import NamedTuple, TypeAlias

from byzccl import _C
from byzccl.report import Report

Reported: TypeAlias = _C.Report | Report


class Sight(NamedTuple):
    """The observation of one rank in one step."""

    excluded: bool
    finite: bool
    ratio: float
    """Its reach in the whole step as a multiple of the typical one; NaN if nothing was measured."""
    reach: float = math.nan
    score: float = math.nan
    failed: bool = False
    """Whether the step failed closed, because more than f ranks were broken."""
    flagged: bool = False
    """The rule treated it as an outlier. Its weight may be small rather than 0."""
    zero: bool | None = False
    """Whether its gradient was exactly zero unlike the others'; None if it was not seen."""
    member: int | None = None
    """The rank of a voter whose norm explains why it is an outlier or zero."""

    def is_outlier(self, threshold: float) -> bool:
        return not self.finite or self.ratio > threshold


UNSEEN = Sight(excluded=False, finite=True, ratio=math.nan, zero=None)


class Sights:
    """The Sight of each rank. That of an ordinary rank is built only on request."""

    def __init__(
        self,
        reports: Sequence[Reported],
        threshold: float,
        ignored: Collection[int] = (),
        expects_zeros: bool = False,
        faulty: Collection[int] = (),
    ) -> None:
        """Suspicion.observe() describes the arguments."""
        self._core = core = _C.StepSights(list(reports), threshold)
        self.is_measured = core.is_measured
        self.zeros, absent = set(core.zeros), set(core.absent)
        self.unseen = absent.union(ignored)
        self.unusual = {
            rank: Sight(*core.sight(rank)) for rank in sorted({*core.unusual, *ignored})
        }
        """All other ranks participate, and are neither outliers nor flagged nor zero. They have a
        ratio if the step `is_measured`."""
        unusual = self.unusual
        for rank in self.zeros:
            if expects_zeros:  # Its distance from the others is not a fault either.
                unusual[rank] = UNSEEN._replace(excluded=unusual[rank].excluded)
            elif 2 * len(self.zeros) <= len(core) - len(absent):
                unusual[rank] = unusual[rank]._replace(zero=True)
        for voter, sight in unusual.items():
            if reports[0].ranks_per_voter > 1 and (sight.zero or sight.is_outlier(threshold)):
                unusual[voter] = sight._replace(member=_member(reports[0], voter, sight))
        for rank in ignored:
            unusual[rank] = UNSEEN._replace(excluded=rank in faulty and rank in absent)

    def __len__(self) -> int:
        return len(self._core)

    def __getitem__(self, rank: int) -> Sight:
        return self.unusual.get(rank) or Sight(*self._core.sight(rank))

    def __iter__(self) -> Iterator[Sight]:
        return map(self.__getitem__, range(len(self)))

    def ratios(self) -> list[float]:
        ratios = self._core.ratios()
        for rank, sight in self.unusual.items():
            ratios[rank] = sight.ratio
        return ratios

    def exclusions(self) -> list[bool]:
        exclusions = self._core.exclusions()
        for rank, sight in self.unusual.items():
            exclusions[rank] = sight.excluded
        return exclusions


def _member(report: Reported, voter: int, sight: Sight) -> int | None:
    """Returns the voter's rank whose norm is 0, or explains the voter's deviation, or None."""
    size, norms = report.ranks_per_voter, list(map(float, report.norms))
    members = range(voter * size, (voter + 1) * size)
    if sight.zero:
        return next((rank for rank in members if norms[rank] == 0), None)
    others = [
        norm for rank, norm in enumerate(norms) if rank // size != voter and math.isfinite(norm)
    ]
    if not others:
        return None
    usual = median_low(others)
    # NaN marks non-participants.
    measured = (rank for rank in members if not math.isnan(norms[rank]))
    rank = max(measured, key=lambda rank: abs(norms[rank] - usual), default=None)
    # A fault that keeps the norm, such as a wrong sign, leaves the farthest norm to chance. A rank
    # moves its voter's mean by at least the change of its norm, divided by the voter's size.
    if rank is None or (
        sight.finite and abs(norms[rank] - usual) / size < math.sqrt(sight.reach) / 3
    ):
        return None
    return rank
