# SPDX-License-Identifier: MIT
"""The history filter in one process, against section 11 of docs/rules.md."""

import math
from pathlib import Path
from statistics import median_low

import pytest
import torch
from witnesses import Witnesses, exponent

import byzccl

RECIPE = "arc+nnm+geometric_median"


class Reference:
    """The definition in float64, with whole histories in place of their sketches."""

    def __init__(self, n, f):
        self.n, self.f, self.h, self.S, self.T = n, f, torch.zeros(n, 1).double(), 0.0, 0.0
        self.e, self.o = torch.zeros(2, n).double()
        self.peaks = torch.zeros(3, n).double()
        self.biased, self.too_far = torch.zeros(2, n, dtype=torch.bool)
        self.stage = Witnesses(n, f)

    def typical(self, values):
        return values.sort().values[..., self.n - self.f - 1]

    def reach(self, rows):
        distances = (rows[:, None] - rows).square().sum(2).nan_to_num(math.inf, math.inf)
        return self.typical(distances.fill_diagonal_(0))

    def step(self, x, name):
        """Returns the result, the rows that are left out and clipped, and if it stands aside."""
        r, R = self.reach(x), self.reach(self.h)
        M, H, E = (float(self.typical(each)) for each in (r, R, self.e))
        if math.isinf(M):
            return byzccl.aggregate(x, f"{name}(f={self.f})"), (), (), False
        A, U = self.S * (E / self.S) ** 4 if self.S else 0, max(M, self.T)
        factor = torch.where(self.biased, 0.5, 1)
        self.biased = (factor * 3 * max(H, A) + 7 < R) | (self.e > 2.5 * E + 18)
        self.biased |= self.o > self.typical(self.o) + factor * 14
        P, q = max(1, float(self.typical(self.peaks[2]))), (r / U).where(r > 0, 0)
        B = 16 * (1 - (1 - 0.98**2) * self.S)
        self.L = max(2 * P, B)
        out = self.biased | (q > min(16 * P, 1e6))
        limits = ((self.peaks[2] <= self.L).double() * max(P**2, 16 * (B > 2))).clamp(min=self.L)
        s = (limits / q).sqrt().clamp(max=1) * ~out
        is_rare = self.admit_rare(x, r, U, s)
        out = s == 0
        is_aside = H > 3 * A or int(out.sum()) > self.f
        kept = ~out | is_aside
        averages = name == RECIPE and not is_aside
        rule = "mean" if averages else f"{name}(f={self.f - int((~kept).sum())})"
        result = byzccl.aggregate(x, rule, participating=kept.tolist())
        if (clipped := kept & (s < 1) & averages).any():
            centre = x[kept & (r <= M)].mean(0)
            result = centre + (s[:, None] * (x - centre))[kept].mean(0)
        if name != RECIPE:
            weights = byzccl.explain(x, rule, participating=kept.tolist()).weights
            s = weights / weights.max()
        self.update(x, r, q, s, is_rare)
        return result, indices(~kept), indices(clipped), is_aside

    def admit_rare(self, x, r, U, s):
        """Sets the factors s of passing outliers to 1. Returns the rows that count as rare."""
        is_rare = torch.zeros(self.n, dtype=torch.bool)
        was_too_far, self.too_far = self.too_far, r > 16 * U
        for i in indices(self.too_far & r.isfinite() & (U > 0)):
            passes = self.stage.passes(i, float(r[i]), U, bool(was_too_far[i]))
            if self.biased[i]:
                self.stage.outliers[i] = self.stage.outliers[i][0], 0
            elif passes:
                s[i] = 1
            is_rare[i] = self.stage.leads[i] < 3 and (passes or bool(s[i] == 0))
        squares = x.square().sum(1).nan_to_num(math.inf, math.inf)
        self.stage.end_step(float(self.typical(r)), median_low(squares.tolist()))
        return is_rare

    def add_peaks(self, values):
        self.peaks = torch.cat([self.peaks, values[None]]).topk(3, 0).values

    def update(self, x, r, q, g, is_rare):
        M = float(self.typical(r))
        u = (r / 9).clamp(min=M)
        counts = (u > 0) & u.isfinite()
        unit = r.where(is_rare, u)
        y = (x - x[r <= M].mean(0)) / unit.sqrt()[:, None]
        t = (g * (unit / M).sqrt()).clamp(max=1).where(g > 0, 0)[:, None]
        halves = torch.cat([t * y, (1 - t**2).sqrt() * y], 1)
        self.h = 0.98 * self.h + halves.where(counts[:, None], 0)
        self.e = 0.98**2 * self.e + (r / u).clamp(min=1).where(counts, 1)
        self.peaks *= 0.998
        if not self.T:
            if (x == 0).all(1).sum() >= self.n - self.f:
                self.add_peaks(r.nan_to_num(posinf=0))
                self.T = float(self.typical(self.peaks[2]))
            self.peaks *= not (self.T or M)
        self.add_peaks(q.where(q <= 1e6, 0))
        squares = x.square().sum(1)
        against = (x @ x.T < -0.0005 * (squares[:, None] + squares)).sum(1)
        self.o = 0.98**2 * self.o + (2 * against >= self.n + self.f)
        self.S = 0.98**2 * self.S + 1
        if M > 0:
            self.T = 0.9 * self.T + 0.1 * min(M, 9 * self.T) if self.T else M


def indices(marks):
    return tuple(marks.nonzero()[:, 0].tolist())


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
            case "bursts" if step % 5 == 4:
                x[1] = 4.5 * (-1) ** step
            case "heavy tails":
                x /= chance**0.6
            case "skewed":
                x += offsets
            case "rare":
                x += 30 * (chance < 0.1) * (1 + x)
            case "zeros":
                x *= chance < 0.3
            case "in turn":
                x[torch.arange(n) != step % n] = 0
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
OTHERS = ["healthy", "early bias", "bursts", "heavy tails", "skewed", "rare", "zeros", "in turn"]


@pytest.mark.parametrize("kind", BAD + OTHERS)
@pytest.mark.parametrize(
    ("name", "n", "f"),
    [
        (RECIPE, 4, 1),
        pytest.param("krum", 7, 2, marks=pytest.mark.slow),
        pytest.param("brute", 5, 1, marks=pytest.mark.slow),
        pytest.param("bulyan", 7, 1, marks=pytest.mark.slow),
    ],
)
def test_every_step_follows_the_definition(kind, name, n, f):
    history, reference = byzccl.HistoryFilter(), Reference(n, f)
    for x in gradients(kind, n, steps=60):
        result, report, before = history.aggregate(x, f"{name}(f={f})"), history.report, reference.h
        expected, out, clipped, is_aside = reference.step(x, name)
        assert (report.filtered, report.filter_stood_aside) == (out, is_aside)
        assert report.filter_limit == pytest.approx(0 if report.failed else reference.L)
        if name == RECIPE and not (is_aside or report.failed):
            assert report.flagged == tuple(sorted(out + clipped))
        atol = 1e-12 if clipped else 0
        torch.testing.assert_close(result, expected, rtol=0, atol=atol, equal_nan=True)
    of_rows = [reference.e, *reference.peaks, torch.ones(n), reference.o, reference.biased]
    stage = reference.stage
    scalars = [-3, reference.S, reference.T, *torch.cat(of_rows).tolist()]
    scalars += [
        *stage.peaks,
        *stage.leads,
        *reference.too_far.double().tolist(),
        stage.steps,
        stage.pull,
    ]
    state = history.state_dict()["history"]
    assert state[: len(scalars)] == pytest.approx(scalars)
    distances = torch.pdist(before).square().tolist()
    assert sorted(state[len(scalars) :]) == pytest.approx(sorted(distances), rel=1e-4)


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


@pytest.mark.parametrize(("mean", "passes"), [(0, False), (3, True)])
def test_very_rare_samples_pass_from_the_third_on_if_the_other_rows_agree(mean, passes):
    steps = [x + mean for x in gradients("healthy", steps=200)]
    for row, x in enumerate(steps[80::30]):
        x[row] *= -1e4
    found = left_out(steps)
    assert found[80::30] == ([(0,), (1,), (), ()] if passes else [(0,), (1,), (2,), (3,)])
    assert sum(map(len, found)) == (2 if passes else 4)


def test_two_rare_samples_in_the_first_steps_are_no_bias():
    steps = list(gradients("healthy", steps=30))
    steps[0][1] = steps[2][1] = 50
    assert left_out(steps) == [(1,), (), (1,)] + [()] * 27


def test_an_attacker_gets_few_of_the_outliers_that_honest_rows_excuse():
    steps = list(gradients("healthy", steps=200))
    steps[60][0] *= 100
    steps[70][2] *= 100
    for x in steps[80::4]:
        x[1] = 140
    assert left_out(steps)[80::4] == [()] * 3 + [(1,)] * 27


def test_parameters_that_one_row_uses_at_a_time_train_once_two_have_used_them_three_times():
    assert left_out(gradients("in turn")) == [(step % 4,) for step in range(10)] + [()] * 110


@pytest.mark.parametrize("wild", [[0], [0, 1, 2, 3]])
def test_one_wild_step_of_honest_rows_excuses_no_outlier_of_an_attacker(wild):
    steps = list(gradients("healthy", steps=300))
    steps[10][wild] *= 100
    for x in steps[12::8]:
        x[1] *= 140
    assert left_out(steps)[12::8].count(()) == 0


def test_only_outliers_that_more_than_f_rows_repeat_widen_the_limit():
    history, limits, outliers = byzccl.HistoryFilter(seed=0), [], (25, 55, 95)
    for step, x in enumerate(gradients("healthy")):
        x[0] *= 100 if step in outliers else 1
        x[1] *= 100 if step % 10 == 0 else 1
        history.aggregate(x, f"{RECIPE}(f=1)")
        limits.append(history.report.filter_limit)
    assert max(limits[: outliers[-1]]) <= limits[0] < limits[-1]


@pytest.mark.parametrize("attack", ["erase", "burst", "adaptive"])
@pytest.mark.parametrize(("n", "f"), [(4, 1), (8, 2)])
def test_the_result_stays_within_the_bound(attack, n, f):
    history = byzccl.HistoryFilter(seed=0)
    for step, x in enumerate(gradients("healthy", n, steps=80, d=2000)):
        x[:f] = byzccl.attack.craft(x[f:], attack, n=n, f=f, rank=0, step=step)
        scale = history.state_dict()["history"][2] if step else 0
        result, report = history.aggregate(x, f"{RECIPE}(f={f})"), history.report
        kept = [row for row in range(n) if row not in report.filtered]
        M, L = report.typical_reach, report.filter_limit
        centre = x[[row for row in kept if report.reach[row] <= M]].mean(0)
        limit = 16 if step < 15 else L  # Its first three bursts count as rare.
        of_attackers = len(kept) * (result - centre) - (x[f:] - centre).sum(0)
        assert of_attackers.norm() <= f * (math.sqrt(limit * max(M, scale)) + math.sqrt(M))
        assert step < 55 or L < 2.2
        assert attack != "adaptive" or report.filtered == ()


@pytest.mark.parametrize("phase", [0, 2])
@pytest.mark.parametrize(
    ("name", "size"), [(RECIPE, 30), (RECIPE, 4.5), ("krum", 4.5), ("brute", 4.5)]
)
def test_a_vector_that_counts_less_cannot_undo_a_bias_before_or_after_it(name, size, phase):
    history, biases = byzccl.HistoryFilter(seed=0), []
    for step, x in enumerate(gradients("healthy", 5, steps=300, d=500)):
        x[0] = x[1:].mean(0) + (-size if step % 6 == phase else 0.9)
        result = history.aggregate(x, f"{name}(f=1)")
        biases.append((result - x[1:].mean(0)).mean())
    share = {RECIPE: 1 / 5, "krum": 1, "brute": 1 / 4}[name]
    assert sum(biases[100:]) / 200 / share < 0.27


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


def test_a_state_of_release_0_4_0_keeps_its_evidence():
    file = Path(__file__).parents[2] / "released" / "0f8cc08" / "attackers.0.pt"
    ((_, stored),) = torch.load(file, weights_only=True)["robust"]["histories"]
    history = byzccl.HistoryFilter()
    history.load_state_dict({"history": stored})
    state = history.state_dict()["history"]
    assert (state[1:9], state[18:24], state[-3:]) == (stored[:8], stored[-9:-3], stored[-3:])


def test_a_state_of_release_0_8_0_keeps_its_values_and_its_high_peaks_become_witnesses():
    of_rows = [[25] * 4, [900, 1, 900, 1], [1] * 4, [1] * 4, [1] * 4, [0] * 4, [0] * 4]
    scalars, distances = [25, 140, *(value for each in of_rows for value in each)], [25] * 6
    history, peak = byzccl.HistoryFilter(), exponent(900 * 140)
    history.load_state_dict({"history": [-2, *scalars, *distances]})
    added = [peak, 0, peak, 0, *[0] * 10]
    assert list(history.state_dict()["history"]) == [-3, *scalars, *added, *distances]
    (x,) = gradients("healthy", steps=1)
    x[3] *= 40
    assert left_out([x], history) == [()]


@pytest.mark.parametrize(("passed", "limit"), [(0, 8), (5000, 1800)])
def test_a_peak_of_release_0_4_0_widens_the_limit_only_if_it_has_recurred(passed, limit):
    noise, peaks, opposed = [25] * 4, [900] * 4, [0, 20, 0, 0]
    old = [25, 140, *noise, *peaks, *[passed] * 4, *opposed, *[0] * 4, *[25] * 6]
    history = byzccl.HistoryFilter()
    history.load_state_dict({"history": old})
    assert left_out(gradients("healthy", steps=1), history) == [(1,)]
    assert history.report.filter_limit == limit


MALFORMED = (
    "a",
    [1.0],
    [-1.0] * 7,
    [-2.0],
    [-2.0] + [1.0] * 7,
    [-2.0] + [math.nan] * 9,
    [-3.0] + [1.0] * 9,
)


@pytest.mark.parametrize("state", [None, {}, *({"history": x} for x in MALFORMED)])
def test_a_malformed_state_is_refused(state):
    with pytest.raises(byzccl.InvalidArgument, match="state"):
        byzccl.HistoryFilter().load_state_dict(state)
