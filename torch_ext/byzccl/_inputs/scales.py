# SPDX-License-Identifier: MIT
"""Brings the entries of a vector to one scale, so that no client hides behind the coarsest.

A distance is a sum over all entries. If honest clients differ a thousand times more in BatchNorm's
running variance than in their weights, a rule does not see the weights. Entries are therefore
grouped by how much the clients differ in them, and each group gets an equal share of the distances.
An entry in which a client is far off, but which is still too small to show, gets a larger share.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from operator import mul
from typing import NamedTuple

from byzccl import _C

_COARSER = 32.0
"""Entries are on another scale if their squared spread per element is this many times larger."""
_DOMINANT = 4.0
"""They hide the others only if their squared spread in total is also this many times larger."""
_FEW = 16
"""In a few elements, healthy clients are often far apart by chance. A group of d elements therefore
gets only d / (d + _FEW) of a share."""
_FEWEST = 4
"""The spread of fewer elements can be almost zero by chance, so it is no reason to magnify them."""
_FAR = 36.0
"""A client is far off if its reach is this many times the typical one: six times the distance."""
_UNIT = 0.01
"""The finest group with this fraction of the elements keeps its units."""


class _Group(NamedTuple):
    entries: list[int]
    spread: float
    """The sum of the entries' typical reaches, which are squared distances."""
    size: int


def _padded(spread: float, size: int) -> float:
    return spread * (1 + _FEW / size)


def _groups(order: list[int], spreads: Sequence[float], sizes: Sequence[int]) -> list[_Group]:
    """Cuts entries, sorted from fine to coarse, wherever the coarser ones hide the finer ones."""
    whole = _Group(order, sum(spreads[k] for k in order), sum(sizes[k] for k in order))
    cut, widest, spread, size = 0, 1.0, 0.0, 0
    for at, k in enumerate(order[:-1], 1):
        spread, size = spread + spreads[k], size + sizes[k]
        ratio = (whole.spread - spread) / _padded(spread, size)
        gap = ratio * size / (whole.size - size) / _COARSER
        if ratio > _DOMINANT and gap > widest and size >= min(_FEWEST, _UNIT * whole.size):
            cut, widest = at, gap
    if not cut:
        return [whole]
    return _groups(order[:cut], spreads, sizes) + _groups(order[cut:], spreads, sizes)


def factors(
    rule: _C.Rule, n: int, sizes: Sequence[int], measure: Callable[[int, _C.Rule], _C.Report]
) -> list[float]:
    """Returns the factor of each entry: all 1 if they are on one scale, or the rule does not care.

    The factors are powers of two, so dividing the result by them adds no rounding error.

    Args:
        n: the number of vectors.
        sizes: each entry's number of elements.
        measure: `measure(k, rule)` reports on entry k alone.
    """
    if len(sizes) < 2 or not matter_to(rule):
        return [1.0] * len(sizes)
    # The typical reach is set by n - f vectors, so f of them cannot inflate it.
    f = min(rule.terms[-1][1].get("f", n), (n - 1) // 2)
    meter, spreads, reaches = _C.Rule(f"guarded_mean(f={f})"), [], []
    for k, size in enumerate(sizes):
        report = measure(k, meter) if size else None
        spreads.append(report.typical_reach if report else 0.0)
        reaches.append(report.reach if report else [0.0] * n)
    # An entry in which n - f vectors are equal, such as a frozen layer, has no scale of its own.
    varying = [k for k, spread in enumerate(spreads) if 0 < spread < math.inf]
    if not varying:
        return [1.0] * len(sizes)
    groups = _groups(sorted(varying, key=lambda k: spreads[k] / sizes[k]), spreads, sizes)
    least = _UNIT * sum(group.size for group in groups)
    unit = next((group for group in groups if group.size >= least), groups[-1])
    squares = [1.0] * len(sizes)
    for group in groups:
        for k in group.entries:
            squares[k] = _padded(unit.spread, unit.size) / _padded(group.spread, group.size)
    total = sum(squares[k] * spreads[k] for k in varying)
    # A client that is far off in the sum is found anyway.
    sums = [sum(map(mul, squares, of_client)) for of_client in zip(*reaches, strict=True)]
    unseen = [i for i in range(n) if sums[i] <= _FAR * total]
    far = _FAR ** (1 + 1 / (n - f - 1) ** 2)  # With few neighbours, the typical reach is unsteady.
    hiding = [
        k
        for k in varying
        if sizes[k] >= _FEWEST
        and any(reaches[k][i] > far * _padded(spreads[k], sizes[k]) for i in unseen)
    ]
    for k in hiding:  # Together they count as much as all entries did.
        squares[k] = max(squares[k], total / len(hiding) / spreads[k])
    return [2.0 ** round(math.log2(min(max(square, 1e-60), 1e60)) / 2) for square in squares]


def matter_to(rule: _C.Rule) -> bool:
    """Returns whether the rule uses distances or norms, which are sums over all entries."""
    *before, (name, _) = rule.terms
    if name == "sign_majority":  # Its result has no units that could be restored.
        return False
    by_column = ("mean", "median", "trimmed_mean", "meamed", "phocas")
    return name not in by_column or any(step != "bucketing" for step, _ in before)
