# SPDX-License-Identifier: MIT
"""Finds ranks that send the same gradient as another one, step after step."""

from __future__ import annotations

from collections.abc import Sequence

from byzccl._watch.suspicion import Reported, listed

Pair = tuple[int, int]


class EqualGradients:
    """Counts the steps in a row. Distances are there anyway: between equal gradients they are 0."""

    def __init__(self, k: int) -> None:
        """Ranks are told of after `k` such steps."""
        self._k = k
        self._streaks: dict[Pair, int] = {}
        self._told: set[Pair] = set()

    def observe(self, reports: Sequence[Reported]) -> list[tuple[int, ...]]:
        """Takes in one step, with a report for each of its reductions. Returns groups of ranks that
        have reached k, each group once. A step that measured no distances does not count."""
        equal: set[Pair] | None = None
        for pairs in map(_equal_pairs, reports):
            if pairs is not None:
                equal = pairs if equal is None else equal & pairs
            if equal is not None and not equal:
                break  # as a rule after the first
        if equal is None:
            return []
        self._streaks = {pair: self._streaks.get(pair, 0) + 1 for pair in equal}
        new = {pair for pair, streak in self._streaks.items() if streak == self._k} - self._told
        self._told |= new
        first: dict[int, int] = {}  # that each rank equals
        for rank, other in sorted(equal):
            first.setdefault(other, rank)
        groups: dict[int, set[int]] = {}
        for rank, other in sorted(new):
            groups.setdefault(first.get(rank, rank), set()).update((rank, other))
        return [tuple(sorted(group)) for group in groups.values()]


def _equal_pairs(report: Reported) -> set[Pair] | None:
    """Pairs in ascending order; None if no distances between ranks were measured."""
    n, distances = report.n, listed(report.distances)
    if len(distances) != n * n or n < 2:
        return None
    if distances.count(0.0) == distances[:: n + 1].count(0.0):  # each rank to itself
        return set()
    return {(i, j) for i in range(n) for j in range(i + 1, n) if distances[n * i + j] == 0}
