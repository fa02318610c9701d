# SPDX-License-Identifier: MIT
"""Brings the entries of a vector to one scale, so that no client hides behind the coarsest.

A distance is a sum over all entries. If honest clients differ a thousand times more in BatchNorm's
running variance than in their weights, a rule does not see the weights. Entries are therefore
grouped by how much the clients differ in them, and each group gets an equal share of the distances.
An entry in which a client is far off, but which is still too small to show, gets a larger share.
So does a group in which the rule's threshold would flag a client, if the other groups dilute that.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from operator import ge, mul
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
_THRESHOLD = 9.0
"""The default of guarded_mean and clipped_mean."""
_MARGIN = 1.5
"""The sum of the entries' reaches only approximates a reach, so it must exceed a threshold well."""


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


def _undiluted(
    found: list[float],
    groups: Sequence[_Group],
    spreads: Sequence[float],
    reaches: Sequence[Sequence[float]],
    threshold: float,
) -> list[float]:
    """Raises the factors `found` of the groups in which a client exceeds the rule's threshold.

    With equal shares, the other groups would divide its excess by their number. Every client that
    exceeded the threshold in the sum still does so afterwards.
    """

    def excesses(factors: Sequence[float]) -> list[float]:
        """Returns each client's reach in thresholds: 0 up to 1, and at most _MARGIN."""
        squares = [factor**2 for factor in factors]
        limit = threshold * sum(squares[k] * spreads[k] for group in groups for k in group.entries)
        sums = [sum(map(mul, squares, own)) for own in zip(*reaches, strict=True)]
        return [min(reach / limit, _MARGIN) if reach > limit else 0 for reach in sums]

    best = excesses(found)
    unseen = [i for i, excess in enumerate(best) if excess < _MARGIN]
    far: set[int] = set()
    for entries, spread, size in groups:
        limit = threshold * _padded(spread, size)
        if size > _FEW and any(sum(reaches[k][i] for k in entries) > limit for i in unseen):
            far.update(entries)
    raised = found
    for _ in range(4 if far else 0):  # Finally, these groups have almost the whole distance.
        raised = [2 * factor if k in far else factor for k, factor in enumerate(raised)]
        if (new := excesses(raised)) != best and all(map(ge, new, best)):
            found, best = raised, new
    return found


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
    found = [2.0 ** round(math.log2(min(max(square, 1e-60), 1e60)) / 2) for square in squares]
    name, given = rule.terms[-1]
    if len(groups) > 1 and name in ("guarded_mean", "clipped_mean"):  # Other rules only rank.
        return _undiluted(found, groups, spreads, reaches, given.get("threshold", _THRESHOLD))
    return found


def matter_to(rule: _C.Rule) -> bool:
    """Returns whether the rule uses distances or norms, which are sums over all entries."""
    *before, (name, _) = rule.terms
    if name == "sign_majority":  # Its result has no units that could be restored.
        return False
    by_column = ("mean", "median", "trimmed_mean", "meamed", "phocas")
    return name not in by_column or any(step != "bucketing" for step, _ in before)
