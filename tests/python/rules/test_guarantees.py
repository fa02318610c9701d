# SPDX-License-Identifier: MIT
"""The guarantees in docs/reference/catalogue.md hold, whatever f ranks send."""

import math

import pytest
import torch

import byzccl

ROUNDING = 1 + 1e-4


def honest_and_bad(seed: int, f: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns an uneven cloud of honest vectors, and f colluders that are near it or far away."""
    draw = torch.Generator().manual_seed(seed)
    n, d = 4 * f + 3 + seed % 3, 1 + seed % 4
    honest = torch.randn(n - f, d, generator=draw) * torch.rand(d, generator=draw) * 3
    honest += 3 * torch.randn(d, generator=draw)
    width = torch.cdist(honest, honest).max()
    away = width * (0.3, 0.7, 1, 2, 5)[seed % 5]
    bad = honest.mean(0) + away * torch.randn(d, generator=draw)
    return honest, bad + 0.2 * width * torch.randn(f, d, generator=draw)


def farthest_kept(honest: torch.Tensor, x: torch.Tensor, rule: str) -> float:
    """Returns the largest distance from a vector with nonzero weight to the nearest honest one."""
    kept = byzccl.explain(x, rule).weights > 0
    return float(torch.cdist(x[kept], honest).min(1).values.max())


@pytest.mark.parametrize("f", [1, 2])
@pytest.mark.parametrize("seed", range(40))
def test_distance_rules(seed, f):
    honest, bad = honest_and_bad(seed, f)
    x, mean = torch.cat([honest, bad]), honest.mean(0)
    n, width = len(x), float(torch.cdist(honest, honest).max())
    spread = torch.linalg.eigvalsh((honest - mean).T @ (honest - mean) / (n - f)).max()
    sigma = (honest - mean).norm(dim=1).square().mean().sqrt()

    def off(rule: str) -> float:
        return float((byzccl.aggregate(x, rule) - mean).norm())

    krum = ROUNDING * width * math.sqrt((n - f - 2) / (n - 2 * f - 1))
    assert farthest_kept(honest, x, f"krum(f={f})") <= krum
    assert farthest_kept(honest, x, f"multi_krum(f={f},m={n - f})") <= krum
    assert farthest_kept(honest, x, f"guarded_mean(f={f})") <= ROUNDING * 3 * width
    assert off(f"mda(f={f})") <= ROUNDING * 2 * f * width / (n - f)
    assert off(f"smea(f={f})") <= ROUNDING * 2 * math.sqrt(spread * f / (n - 2 * f))
    assert off(f"geometric_median(f={f})") <= ROUNDING * 2 * (n - f) / (n - 2 * f) * sigma
    longest = ROUNDING * honest.norm(dim=1).max()
    assert byzccl.aggregate(x, f"cge(f={f})").norm() <= longest
    assert byzccl.pre_aggregate(x, f"arc(f={f})").norm(dim=1).max() <= longest
    centre = byzccl.aggregate(x, "median")
    from_centre = (honest - centre).norm(dim=1).max()
    assert (byzccl.aggregate(x, f"aksel(f={f})") - centre).norm() <= ROUNDING * from_centre
    own = byzccl.aggregate(x, f"monna(f={f})", own=0)
    assert (own - x[0]).norm() <= ROUNDING * width


@pytest.mark.parametrize("f", [1, 2])
@pytest.mark.parametrize("seed", range(40))
def test_rules_by_coordinate(seed, f):
    honest, bad = honest_and_bad(seed, f)
    x = torch.cat([honest, bad])
    low, high = honest.min(0).values, honest.max(0).values
    room = high - low
    for rule, beyond in (
        ("median", 0),
        ("trimmed_mean", 0),
        ("bulyan", 1),
        ("meamed", 1),
        ("phocas", 1),
    ):
        out = byzccl.aggregate(x, f"{rule}(f={f})")
        slack = (beyond + 1e-4) * room
        assert (out >= low - slack).all() and (out <= high + slack).all(), rule


@pytest.mark.parametrize("f", [1, 2])
@pytest.mark.parametrize("seed", range(20))
def test_an_outlier_adds_no_more_to_clipped_mean_than_a_typical_vector(seed, f):
    honest, bad = honest_and_bad(seed, f)
    x = torch.cat([honest, bad * 10.0 ** (2 + seed % 9)])
    flagged = byzccl.explain(x, f"clipped_mean(f={f})").flagged
    assert flagged and flagged == byzccl.explain(x, f"guarded_mean(f={f})").flagged
    rest = x[[row for row in range(len(x)) if row not in flagged]]
    added = byzccl.aggregate(x, f"clipped_mean(f={f})") - rest.sum(0) / len(x)
    assert added.norm() <= ROUNDING * f / len(x) * rest.norm(dim=1).median()


@pytest.mark.parametrize("f", [1, 2])
@pytest.mark.parametrize("seed", range(9))
def test_centered_clipped_mean_stays_near_the_others_mean_and_moves_with_them(seed, f):
    honest, bad = honest_and_bad(seed, f)
    x, rule = (
        torch.cat([honest, bad * 10.0 ** (2 + seed)]).double(),
        byzccl.ClippedMean(f, centered=True),
    )
    report, result = byzccl.explain(x, rule), byzccl.aggregate(x, rule)
    assert report.flagged and float(report.weights.sum()) == pytest.approx(1)
    rest = x[[row for row in range(len(x)) if row not in report.flagged]]
    typical = (rest - rest.mean(0)).norm(dim=1).median()
    assert 0 < (result - rest.mean(0)).norm() <= ROUNDING * f / len(x) * typical
    torch.testing.assert_close(byzccl.aggregate(x + 1000, rule), result + 1000)


@pytest.mark.parametrize("seed", range(10))
def test_what_liars_add_to_centered_clipping(seed):
    honest, bad = honest_and_bad(seed, 2)
    previous, tau = honest[0].clone(), 0.7
    rule = f"centered_clipping(tau={tau},f=2)"
    with_bad, without = (
        byzccl.aggregate(torch.cat([honest, rows]), rule, previous=previous)
        for rows in (bad, previous.repeat(2, 1))
    )
    assert (with_bad - without).norm() <= ROUNDING * 2 * tau / (len(honest) + 2)
