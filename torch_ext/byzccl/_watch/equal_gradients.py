# SPDX-License-Identifier: MIT
"""Finds ranks that repeatedly send the same gradient as another rank."""

from __future__ import annotations

from collections.abc import Sequence

from byzccl import _C
from byzccl._watch.sights import Reported

Pair = tuple[int, int]


class EqualGradients:
    """Counts the consecutive steps in which the distance between two ranks is exactly 0."""

    def __init__(self, k: int, later: int | None = None) -> None:
        """Ranks are reported after `k` such steps, or after `later` if they have differed before.

        Ranks that accumulate gradients are equal by chance in the passes in which they add zeros.
        """
        self._k, self._later = k, later or k
        self._steps = 0
        self._streaks: dict[Pair, int] = {}
        self._reported: set[Pair] = set()

    def observe(self, reports: Sequence[Reported]) -> list[tuple[int, ...]]:
        """Processes one step, given a report for each of its reductions.

        Returns the groups of ranks that have reached k steps, each group only once. A step that
        measured no distances does not count.
        """
        pairs = _C.equal_pairs(list(reports))
        if pairs is None:
            return []
        equal = set(pairs)
        if equal:  # Batches without a loss give zeros, whatever their data.
            zeros = set(reports[0].zeros).intersection(*(report.zeros for report in reports))
            equal = {pair for pair in equal if pair[0] not in zeros}
        self._streaks = {pair: self._streaks.get(pair, 0) + 1 for pair in equal}
        self._steps += 1
        needed = self._k if self._steps == self._k else self._later
        new = {pair for pair, streak in self._streaks.items() if streak == needed} - self._reported
        self._reported |= new
        first: dict[int, int] = {}  # the lowest rank that each rank equals
        for rank, other in sorted(equal):
            first.setdefault(other, rank)
        groups: dict[int, set[int]] = {}
        for rank, other in sorted(new):
            groups.setdefault(first.get(rank, rank), set()).update((rank, other))
        return [tuple(sorted(group)) for group in groups.values()]

    def streak(self, ranks: Sequence[int]) -> int:
        """Returns for how many steps the first two ranks of a group have been equal."""
        return self._streaks.get((ranks[0], ranks[1]), self._k)
