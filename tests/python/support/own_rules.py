# SPDX-License-Identifier: MIT
"""Rules as a user registers them."""

import pytest
import torch
import torch.distributed as dist

import byzccl


def lowest_scores(distances, f, count):
    """The sums are sequential, as those of the library."""
    n = len(distances)
    scores = distances.sort(1).values[:, 1 : n - f - 1].cumsum(1)[:, -1]
    return torch.zeros(n).index_fill_(0, scores.argsort(stable=True)[:count], 1)


@byzccl.register_rule("own_krum")
def krum(distances, f):
    return lowest_scores(distances, f, 1)


@byzccl.register_rule("own_multi_krum")
def multi_krum(distances, f):
    return lowest_scores(distances, f, len(distances) - f - 2) / 7


@byzccl.register_rule("own_everybody")
def everybody(distances, f):
    assert distances.isfinite().all()
    return [1] * len(distances)


def protect_after_a_missing_rule(protect):
    """Checks that `protect` raises on all ranks while rank 1 lacks the rule, and repeats it."""
    if dist.get_rank() != 1:
        byzccl.register_rule("late")(everybody)
    with pytest.raises(byzccl.Error, match='unknown rule "late"'):
        protect(rule="late(f=0)", timeout=1000)
    byzccl.register_rule("late")(everybody)
    return protect(rule="late(f=0)")


def _divides_by_zero(distances, f):
    return f / 0


MISTAKES = {
    "raises": (_divides_by_zero, r"ZeroDivisionError in own_rules.py, line \d+: division by zero"),
    "short": (lambda d, f: torch.ones(2), "it returned 2 weights for 5 vectors"),
    "negative": (lambda d, f: [1, 1, -1, 1, 1], r"not negative, got weights\[2\] = -1"),
    "nan": (lambda d, f: d[0] / d[0], r"must be finite .* weights\[0\] = -?nan"),
    "zeros": (lambda d, f: d[0] * 0, "positive and finite sum, got 0"),
    "index": (lambda d, f: d.sum(1).argmin(), r"5 real numbers, got torch.int64 \[\]"),
    "matrix": (lambda d, f: d, r"5 real numbers, got torch.float64 \[5, 5\]"),
    "nothing": (lambda d, f: None, "5 real numbers, got None"),
}
"""Functions that fail for five vectors, each with a pattern of its error."""


def vectors(n=5, d=3000, dtype=torch.float32, seed=0):
    return torch.randn(n, d, generator=torch.Generator().manual_seed(seed)).to(dtype)
