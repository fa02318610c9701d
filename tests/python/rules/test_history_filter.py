# SPDX-License-Identifier: MIT
"""The history filter in one process, against section 11 of docs/rules.md."""

import math

import pytest
import torch

import byzccl

RECIPE = "arc+nnm+geometric_median"


class Reference:
    """The definition in float64, with whole histories in place of their sketches."""

    def __init__(self, n, f):
        self.n, self.f, self.h, self.S, self.T = n, f, torch.zeros(n, 1).double(), 0.0, 0.0
        self.e, self.p, self.q, self.o = torch.zeros(4, n).double()
        self.biased = torch.zeros(n, dtype=torch.bool)

    def typical(self, values):
        return values.sort().values[..., self.n - self.f - 1]

    def reach(self, rows):
        distances = (rows[:, None] - rows).square().sum(2).nan_to_num(math.inf, math.inf)
        return self.typical(distances.fill_diagonal_(0))

    def step(self, x):
        """Returns the rows that are left out, or None if the rule runs on all of them."""
        r, R = self.reach(x), self.reach(self.h)
        M, H, E = (float(self.typical(each)) for each in (r, R, self.e))
        if math.isinf(M):
            return None
        A, U = self.S * (E / self.S) ** 4 if self.S else 0, max(M, self.T)
        factor = torch.where(self.biased, 0.5, 1)
        self.biased = (factor * 3 * max(H, A) + 7 < R) | (self.e > 2.5 * E + 18)
        self.biased |= self.o > self.typical(self.o) + factor * 14
        P, Q = self.typical(self.p), self.typical(self.q)
        is_rare = (r > 16 * U) & (r <= 4 * P * U) & (self.q <= 4 * (Q + P)) & ~self.biased
        out = self.biased | (r > 16 * U) & ~is_rare

        u = (r / 9).clamp(min=M)
        counts = (u > 0) & u.isfinite()
        deviations = (x - x[r <= M].mean(0)) / u.sqrt()[:, None]
        self.h = 0.98 * self.h + deviations.where(counts[:, None], 0)
        self.e = 0.98**2 * self.e + (r / u).clamp(min=1).where(counts, 1)
        self.p = (0.998 * self.p).maximum((r / U).where(r / U <= 1e6, 0))
        self.q = 0.998 * (self.q + (r / U).where(is_rare, 0))
        squares = x.square().sum(1)
        against = (x @ x.T < -0.0005 * (squares[:, None] + squares)).sum(1)
        self.o = 0.98**2 * self.o + (2 * against >= self.n + self.f)
        self.S = 0.98**2 * self.S + 1
        if M > 0:
            self.T = 0.9 * self.T + 0.1 * min(M, 9 * self.T) if self.T else M
        return tuple(out.nonzero()[:, 0].tolist()) if H <= 3 * A and out.sum() <= self.f else None


def gradients(kind, n=4, steps=120, d=64):
    """Yields [n, d] for each step. Where one row is bad, it is row 1."""
    generator = torch.Generator().manual_seed(1)
    offsets = torch.randn(n, d, generator=generator)
    for step in range(steps):
        x = torch.randn(n, d, generator=generator).double()
        chance = torch.rand(n, 1, generator=generator)
        match kind:
            case "bias":
                x[1] = offsets[1]
            case "early bias" if step < 20:
                x[1] = offsets[1]
            case "alternating":
                x[1] = 3.3 * (-1) ** step
            case "bias after a spike":
                x[1] = {0: 1e15, 1: math.nan}.get(step, 1) * offsets[1]
            case "bias between overflows":
                x[1] = offsets[1]
                x *= math.inf if step % 7 == 0 else 1
            case "wrong sign":
                x += 0.6 * (-1) ** step
                x[1] *= -1
            case "skewed":
                x += offsets
            case "rare":
                x += 30 * (chance < 0.1) * (1 + x)
            case "zeros":
                x *= chance < 0.3
            case "spikes in turn":
                x[step % n, 0] = 1e6
        yield x


def left_out(steps, history=None):
    history = history or byzccl.HistoryFilter(seed=0)
    found = []
    for x in steps:
        history.aggregate(x, f"{RECIPE}(f=1)")
        found.append(history.report.filtered)
    return found


BAD = ["bias", "wrong sign", "alternating", "bias after a spike", "bias between overflows"]


@pytest.mark.parametrize("kind", [*BAD, "healthy", "early bias", "skewed", "rare", "zeros"])
@pytest.mark.parametrize(
    ("name", "n", "f"), [(RECIPE, 4, 1), ("krum", 7, 2), ("brute", 5, 1), ("bulyan", 7, 1)]
)
def test_every_step_follows_the_definition(kind, name, n, f):
    history, reference = byzccl.HistoryFilter(), Reference(n, f)
    for x in gradients(kind, n, steps=60):
        result, out = history.aggregate(x, f"{name}(f={f})"), reference.step(x)
        assert history.report.filtered == (out or ())
        kept = [row not in (out or ()) for row in range(n)]
        rule = "mean" if name == RECIPE and out is not None else f"{name}(f={f - n + sum(kept)})"
        expected = byzccl.aggregate(x, rule, participating=kept)
        torch.testing.assert_close(result, expected, rtol=0, atol=0, equal_nan=True)
    scalars = [
        reference.S,
        reference.T,
        *torch.cat([reference.e, reference.p, reference.q, reference.o]).tolist(),
    ]
    assert history.state_dict()["history"][: len(scalars)] == pytest.approx(scalars)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_healthy_rows_give_the_bits_of_the_mean(dtype):
    history = byzccl.HistoryFilter(seed=0)
    for x in gradients("healthy", d=5000):
        result = history.aggregate(x.to(dtype), f"{RECIPE}(f=1)")
        assert torch.equal(result, byzccl.aggregate(x.to(dtype), "mean"))


@pytest.mark.parametrize("kind", BAD[:-1])
def test_a_bad_row_stays_out_also_when_it_is_longer_than_a_sketch(kind):
    found = left_out(x.bfloat16() for x in gradients(kind, d=9000))
    assert set(found[30:]) == {(1,)}


def test_a_row_returns_after_its_bias_has_ended():
    found = left_out(gradients("early bias"))
    assert (found[20], found[-1]) == ((1,), ())


def test_rare_samples_pass_but_huge_spikes_in_turn_do_not():
    assert sum(map(len, left_out(gradients("rare", steps=400))[100:])) <= 3
    assert left_out(gradients("spikes in turn")) == [(step % 4,) for step in range(120)]


@pytest.mark.parametrize("wild", [[0], [0, 1, 2, 3]])
def test_one_wild_step_of_honest_rows_excuses_few_outliers_of_an_attacker(wild):
    steps = list(gradients("healthy", steps=300))
    steps[10][wild] *= 100
    for x in steps[12::8]:
        x[1] *= 140
    assert left_out(steps)[12::8].count(()) <= 4


def test_a_changing_loss_scale_changes_no_decision():
    scaled = (x * 2.0 ** (16 - step // 5 % 4) for step, x in enumerate(gradients("bias")))
    assert left_out(scaled) == left_out(gradients("bias"))


def test_a_loaded_filter_leaves_the_same_row_out_at_once():
    steps, saved, loaded = list(gradients("bias")), byzccl.HistoryFilter(), byzccl.HistoryFilter()
    left_out(steps[:40], saved)
    loaded.load_state_dict(saved.state_dict())
    assert loaded.state_dict() == saved.state_dict()
    assert set(left_out(steps[40:], loaded)) == {(1,)}
    report = loaded.report
    assert (report.participating, report.excluded, report.flagged) == ((0, 1, 2, 3), (1,), (1,))


@pytest.mark.parametrize("state", [None, {}, *({"history": x} for x in ("a", [1.0], [-1.0] * 7))])
def test_a_malformed_state_is_refused(state):
    with pytest.raises(byzccl.InvalidArgument, match="state"):
        byzccl.HistoryFilter().load_state_dict(state)
