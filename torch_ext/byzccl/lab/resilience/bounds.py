# SPDX-License-Identifier: MIT
"""Upper bounds on how far f Byzantine vectors can move each rule from the honest mean.

All distances are in spreads: the root mean square distance of the honest vectors from their mean.
docs/reference/rules.md has the proofs.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from byzccl._rules.rule import core_rule

ZERO = 1.0
"""How far the zero vector lies from the honest mean; some rules measure from there."""

LIMITS = {"multi_bulyan": 5.0}
"""Empirical limits for rules without a proven bound, used to detect regressions.

Each is the largest distance observed plus a margin, in multiples of the trimmed mean's bound, which
no rule can beat.
"""

CAF_EXACT_ROWS = 32
"""kCafJacobiRows of caf.hpp. Above it, power steps may find only 1 / n of the largest variance."""


def of_some(count: int, n: int, f: int) -> float:
    """The bound for the mean of any `count` of the n - f honest vectors."""
    return math.sqrt((n - f - count) / count)


def nearest(centre: float, n: int, f: int) -> float:
    """The bound for the mean of the n - f vectors nearest to a point at distance `centre`."""
    return 2 * math.sqrt(f / (n - f) * (1 + centre**2))


def nearest_few(centre: float) -> float:
    """The bound for the mean of up to n - f vectors nearest to a point at distance `centre`."""
    return math.sqrt(1 + centre**2) + centre


def clipped(tau: float) -> float:
    """How far the honest mean moves if honest vectors are shortened to norm tau."""
    return (1 + ZERO**2) / (4 * tau)


def shortened(n: int, f: int) -> float:
    """How far the honest mean moves under arc, which clips the k longest vectors."""
    k, honest = 2 * f * (n - f) // n, n - f
    return math.sqrt(k / honest) * (1 + math.sqrt(k / (honest - k)))


def median(n: int, f: int) -> float:
    return of_some((n + 1) // 2 - f, n, f)


def trimmed_mean(n: int, f: int) -> float:
    return of_some(n - 2 * f, n, f)


def krum(n: int, f: int) -> float:
    return (math.sqrt(2 * (n - f)) + math.sqrt(f + 1)) / math.sqrt(n - 2 * f - 1)


def within_reach(threshold: float, n: int, f: int) -> float:
    """The bound if each kept vector has n - 2 f honest ones within sqrt(threshold) diameters."""
    return f * math.sqrt(2 * threshold / (n - f)) + trimmed_mean(n, f)


def clipped_mean(threshold: float, n: int, f: int, centered: bool = False) -> float:
    """The result is guarded_mean's, mixed with at most f vectors that are scaled down."""
    # Bound for an unflagged vector.
    farthest = math.sqrt(2 * threshold * (n - f)) + trimmed_mean(n, f)
    if centered:
        return (n + f) / n * within_reach(threshold, n, f) + f / n * farthest
    return (n - f) / n * within_reach(threshold, n, f) + f / n * (farthest + 2 * ZERO)


def faba(n: int, f: int) -> float:
    farthest = n / (n - 2 * f) * math.sqrt(n - f - 1)  # bound for a kept Byzantine vector
    return f / (n - f) * farthest + trimmed_mean(n, f)


def bulyan(n: int, f: int) -> float:
    centre = of_some((n + 1) // 2 - 2 * f, n, f)  # median of the n - 2 f that Krum selects
    return math.sqrt((n - f) / (n - 3 * f) * (1 + centre**2)) + centre


def caf(n: int, f: int) -> float:
    exact = math.sqrt(7 * f * (n - f)) / (n - 2 * f)
    return exact if n <= CAF_EXACT_ROWS else exact * math.sqrt(n)


# If n - f vectors are equal, all others count as broken. The next two rules then move to that
# common value, which may be farther away than their usual formulas allow.
def centered_clipping(tau: float, n: int, f: int) -> float:
    to_equal = f / n * ZERO + (n - f) / n * trimmed_mean(n, f)
    return max(f / n * (ZERO + tau) + (n - f) / n * clipped(tau), to_equal)


def cge(n: int, f: int) -> float:
    return max(nearest(ZERO, n, f), trimmed_mean(n, f))


PROVEN: dict[str, Callable[[int, int], float]] = {
    "krum": krum,
    "multi_krum": krum,
    "mda": lambda n, f: within_reach(1, n, f),
    "faba": faba,
    "bulyan": bulyan,
    "geometric_median": lambda n, f: 2 * (n - f) / (n - 2 * f),
    "medoid": lambda n, f: (n - f + math.sqrt(2) * n) / (n - 2 * f),
    "aksel": lambda n, f: nearest_few(median(n, f)),
    "cge": cge,
    "monna": lambda n, f: 2 * math.sqrt(f),
    "smea": lambda n, f: 2 * trimmed_mean(n, f),
    "caf": caf,
    "median": median,
    "trimmed_mean": trimmed_mean,
    "meamed": lambda n, f: nearest(median(n, f), n, f),
    "phocas": lambda n, f: nearest(trimmed_mean(n, f), n, f),
    "sign_majority": median,
}
"""Bounds as functions of n and f, for rules that have no other parameter or keep its default."""


FROM_ZERO = ("cge", "clip", "centered_clipping", "clipped_mean")
"""These measure from the zero vector, whose distance is known only before any pre-aggregation."""
COVERED = {"f", "m", "s", "seed", "tau", "threshold", "centered"}
"""Parameters for which the proofs hold, whatever their value."""


def bound(rule: str, n: int, f: int) -> float:
    """The farthest that f of n vectors can take the rule from the honest mean, in spreads.

    It is inf for the mean, and where nothing is known.
    """
    terms = core_rule(rule).terms
    named = {name for _, given in terms for name in given}
    if not named <= COVERED or any(name in FROM_ZERO for name, _ in terms[1:]):
        return math.inf
    return _bound(terms, n, f)


def _bound(terms: list[tuple[str, dict[str, float]]], n: int, f: int) -> float:
    (name, given), behind = terms[0], terms[1:]
    if given.get("f", f) != f:
        return math.inf
    if name == "bucketing":
        rows = math.ceil(n / given["s"])
        smallest = n - (rows - 1) * given["s"]
        return math.sqrt((n - f) / (smallest * (rows - f)) * (1 + _bound(behind, rows, f) ** 2))
    if name == "clip":
        return _bound(behind, n, f) + clipped(given["tau"])
    if name == "arc":
        return _bound(behind, n, f) + shortened(n, f)
    if name == "nnm":
        return math.sqrt(8 * f / (n - f) * (1 + _bound(behind, n, f) ** 2))
    if name == "guarded_mean":
        return within_reach(given.get("threshold", 9), n, f)
    if name == "clipped_mean":
        return clipped_mean(given.get("threshold", 9), n, f, bool(given.get("centered")))
    if name == "centered_clipping":
        return centered_clipping(given["tau"], n, f)
    if name in PROVEN:
        return PROVEN[name](n, f)
    return LIMITS[name] * trimmed_mean(n, f) if name in LIMITS else math.inf
