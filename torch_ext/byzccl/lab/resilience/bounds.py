# SPDX-License-Identifier: MIT
"""Upper bounds on how far f Byzantine vectors can move each rule from the honest mean.

All distances are in spreads: the root mean square distance of the honest vectors from their mean.
The proofs below call that unit sigma.

There are h = n - f honest vectors, with mean mu.

1. Subsets. The mean of any k honest vectors is within sigma sqrt((h-k) / k) of mu. If it is at
distance a, the mean of the other h-k is at distance a k / (h-k) on the opposite side. Their mean
square distance is then at least a^2 k / (h-k), which cannot exceed sigma^2. The same holds for
weights of at most 1 that sum to k.

- trimmed_mean lies, in each coordinate, between the means of the n-2f smallest and the n-2f largest
  honest values.
- median has at least ceil(n/2) - f honest values on each side. sign_majority has the same bound
  relative to the honest signs.
- No rule can beat sqrt(f / (n-2f)). If n-f vectors are 0 and f are 1, the result must be 0, because
  the zeros may be the honest ones. But the honest ones may equally be all the ones and n-2f of the
  zeros, and 0 is that far from their mean.

2. Vectors near a centre. If a centre is c sigma from mu, the mean of the n-f vectors nearest to it
is within 2 sigma sqrt(f / (n-f) * (1 + c^2)) of mu. At most f honest vectors are replaced, each by
one that is nearer to the centre, and the honest vectors have a mean square distance of sigma^2 (1 +
c^2) from the centre.

- The centre is the median for meamed, the trimmed mean for phocas, 0 for cge, and an honest vector
  with c^2 <= n-f-1 for monna.
- aksel takes fewer vectors. Their mean is within sigma sqrt(1 + c^2) of the centre, and so within
  sigma (sqrt(1 + c^2) + c) of mu.
- For bulyan, the same holds in each coordinate over the n-2f selected vectors, of which at least
  n-3f are honest.

3. Neighbours. Two honest vectors are at most sigma sqrt(2 (n-f)) apart.

- Under mda, each Byzantine vector that counts has n-2f honest ones within that distance; under
  guarded_mean, within sqrt(threshold) times it. At most f of n-f vectors are Byzantine, and
  argument 1 covers the rest.
- Under clipped_mean, the unaltered vectors are those that guarded_mean keeps, so their mean is
  within that rule's bound G. Each of them is within R = sigma (sqrt(2 threshold (n-f)) + sqrt(f /
  (n-2f))) of mu: an honest one is within sigma sqrt(n-f-1), and a Byzantine one is near n-2f honest
  ones, whose mean argument 1 covers. Their median norm is thus at most |mu| + R, so an altered
  vector is within R + 2 |mu| of mu after scaling. Altered vectors make up at most f/n of the
  output, and G <= R, so the error is at most (n-f)/n * G + f/n * (R + 2 |mu|).
- With centered=1, the output is within f/n times the median distance of the unaltered vectors from
  their mean, and that distance is at most R + G. The error is thus at most G + f/n * (R + G),
  wherever mu lies.
- Under krum, the mean honest score, and so the lowest score, is below 2 (n-f) sigma^2. It includes
  the squared distances to n-2f-1 honest vectors, whose mean is near mu by argument 1. For
  multi_krum this holds on average.
- For faba, let r <= sigma sqrt(n-f-1) be the largest distance of an honest vector from mu. The
  first honest vector to be removed is the farthest from the current mean, so the remaining
  Byzantine vectors are within r n / (n-2f) of mu. Argument 1 covers the rest.
- For smea, the selected set and the honest set share n-2f vectors. Apply argument 1 to both.

4. Total distances. geometric_median and medoid have a smaller sum of distances than mu or the most
central honest vector. By the triangle inequality, the honest majority keeps them close.

5. The filter of caf. Its weights c start at 1 and only decrease. In a round they sum to C, of which
H = n-f-r is honest and B is Byzantine. Let lambda be the largest variance of the weighted vectors
along any direction. A vector's part of lambda is c / C times its squared distance from their mean
along that direction.

- A round lowers each weight in proportion to its part of lambda. While the honest vectors hold less
  than half of lambda, they lose less than the others, so B <= f-r and H-B >= n-2f hold and the
  filter continues. Let T be the first round in which they hold at least half.
- Along that direction the weighted honest vectors have a variance s^2 <= (n-f) sigma^2 / H. Their
  part of lambda is at most (H/C)^2 s^2 + lambda B / C. So in round T, lambda C / H <= L, where L =
  2 sigma^2 (n-f) / (n-2f).
- Suppose that the output has the weights of round T or later. They sum to C' > n-2f, and C <= n-2r,
  so they differ from the honest weights of round T by at most C-C'+B <= 3 (f-r) in total. Normalize
  both sets and call them a and b. By Cauchy-Schwarz, the squared distance of their means is at most
  lambda C sum (a_i-b_i)^2 / c_i. That sum is at most 3 (f-r) / (H C'), so the squared distance is
  at most 3 L (f-r) / (n-2f).
- An earlier round gives the output only if its lambda is no larger, and so at most L. With that
  round's H, B, r and honest weights, the squared distance is at most lambda B / H <= L (f-r) /
  (n-2f).
- By argument 1, the mean under those honest weights is within sigma sqrt(r / (n-2f)) of mu. Add the
  two distances, using sqrt(6 (f-r)) + sqrt(r) <= sqrt(7 f) and n-2f <= n-f.
- The filter may stop before round T because lambda is tiny. Unbroken rows have squared distances of
  at most 4e8 * 2 (n-f) sigma^2, and n <= 256, so lambda is then below L and the previous case
  applies. Above 32 vectors, power iteration finds at least lambda / n, which multiplies the bound
  by sqrt(n).

6. Pre-aggregations. The bound for nnm follows from argument 2, with each honest vector as a centre.
arc and clip never increase sigma, so their shift of the honest mean adds to the rule's bound.
Honest buckets are means of honest vectors, so argument 1 applies to bucketing.

The proofs assume that no honest vector is broken. If n-f vectors are equal, a distance-based rule
returns their value, which is within sigma sqrt(f / (n-2f)) by argument 1. For clipped_mean that
value is the mean of the unaltered vectors, so its bound still holds. The square of a bound is the
kappa of (f, kappa)-robustness in Allouah, Farhadkhani, Guerraoui, Gupta, Pinot, Stephan, "Fixing by
Mixing", AISTATS 2023, which also has the lower bound and the bounds of geometric_median and nnm.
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
