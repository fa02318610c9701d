# SPDX-License-Identifier: MIT
"""Against faults, outliers that several ranks show pass, and those of one rank do not."""

import logging
import math
import random
from statistics import median_low

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import listen, on_ranks, run

RULE = "clipped_mean(f=1,centered=1)"


class Reference:
    """docs/rules.md, section 10, for finite gradients without weights or sparse buckets."""

    def __init__(self, n, f):
        self.n, self.f, self.steps, self.lasting, self.recent = n, f, 0, 0.0, []
        self.exceeded, self.peaks, self.counts = [False] * n, [0] * n, [0] * n
        self.outcomes = set()

    def of_peers(self, values, i):
        return sorted(values[:i] + values[i + 1 :])[-self.f]

    def judge(self, i, ratio):
        if self.counts[i] > 3 * self.of_peers(self.counts, i) + 4:
            return "frequent"
        if ratio == math.inf:
            return "ceiling"
        peak = self.of_peers(self.peaks, i)
        return "passes" if peak and ratio <= 16 * 2**peak else "far"

    def step(self, buckets):
        """Returns the flagged rows of each bucket."""
        before, S, flagged = median_low(self.recent or [0]), 0, []
        spent, ratios, frequent = [0] * self.n, [0] * self.n, set()
        for bucket in buckets:
            S += bucket.typical_reach
            T, rows = max(S, before), []
            for i, reach in enumerate(bucket.reach.tolist()):
                spent[i] += reach
                if reach > 9 * bucket.typical_reach and (self.exceeded[i] or spent[i] > 9 * T):
                    is_above = spent[i] > max(250_000 * T, 100 * self.lasting)
                    ratio = math.inf if is_above else spent[i] / T
                    ratios[i] = max(ratios[i], ratio)
                    self.outcomes.add(outcome := self.judge(i, ratio))
                    frequent |= {i} if outcome == "frequent" else set()
                    rows += [] if outcome == "passes" else [i]
            flagged.append(tuple(rows))
        self.steps += 1
        is_halved = self.steps % (64 * self.n) == 0
        for i, ratio in enumerate(ratios):
            self.exceeded[i] = spent[i] > 9 * (S if self.exceeded[i] else T)
            self.counts[i] = min(32, self.counts[i] + (ratio > 9))
            if 9 < ratio < math.inf:
                self.peaks[i] = max(self.peaks[i], math.ceil(math.log2(ratio)))
            self.peaks[i] = 0 if i in frequent else max(0, self.peaks[i] - is_halved)
        full = {i for i, ratio in enumerate(ratios) if ratio > 9 and self.counts[i] == 32}
        if is_halved or full - frequent:
            self.counts = [count // 2 for count in self.counts]
        self.recent = [*self.recent[-4:], S]
        if self.lasting:
            self.lasting = max(0.999 * self.lasting, min(S, 4 * self.lasting))
        elif len(self.recent) == 5:
            self.lasting = min(self.recent)
        return flagged


class Model(torch.nn.Module):
    def __init__(self, width):
        super().__init__()
        self.parts = torch.nn.ModuleList(torch.nn.Linear(width, 2, bias=False) for _ in range(2))

    def forward(self, x):
        return sum(part(own).sum() for part, own in zip(self.parts, x, strict=True))


class Job:
    """Its gradients are normal values in two buckets or parameter groups."""

    def __init__(self, *rule, wrapper="ddp", dtype=torch.float32, width=64, **options):
        self.model, self.voter = Model(width).to(dtype), dist.get_rank()
        if wrapper == "ddp":
            self.model = DistributedDataParallel(self.model, bucket_cap_mb=1e-6)
        else:
            mesh = None
            if wrapper == "hsdp":
                mesh = init_device_mesh("cpu", (3, 2), mesh_dim_names=("replicate", "shard"))
                self.voter //= 2
            for module in (*self.model.parts, self.model):
                fully_shard(module, mesh=mesh)
        self.robust = byzccl.robustify(self.model, *rule, against="faults", **options)
        self.x = torch.empty(2, width, dtype=dtype)
        self.generator = torch.Generator().manual_seed(dist.get_rank())

    def step(self, factors):
        """Multiplies some voters' gradients, and returns the voters that were altered."""
        before = self.robust.altered
        self.model.zero_grad()
        self.model(self.x.normal_(generator=self.generator) * factors.get(self.voter, 1)).backward()
        return [voter for voter, count in enumerate(self.robust.altered) if count > before[voter]]

    def in_turn(self, factor):
        return [self.step({voter: factor}) for voter in range(3)]


@pytest.mark.parametrize(("n", "steps"), [(3, 200), (8, 80)])
def test_the_decisions_and_the_state_are_those_of_the_definition(n, steps):
    def body(rank):
        job, reference, draw = Job(), Reference(n, max(1, n // 4)), random.Random(0)
        for step in range(steps):
            factors = torch.ones(n, 2, 1) * (1e-3 if step >= 65 else 1)
            if 5 <= step < 20:
                factors[1] *= 20
            elif draw.random() < 0.6:
                factors[draw.randrange(n), draw.randrange(2)] *= 10 ** draw.uniform(0, 4.5)
            job.step({rank: factors[rank]})
            buckets = job.robust.report().buckets
            assert [bucket.flagged for bucket in buckets] == reference.step(buckets), step
        *_, peaks, counts, age, lasting = job.robust.state_dict()["budgets"][0]
        assert [*peaks, *[0] * n][:n] == reference.peaks
        assert [*counts, *[0] * n][:n] == reference.counts
        assert age == steps % (64 * n) and lasting == reference.lasting > 0
        assert reference.outcomes == {"frequent", "ceiling", "far", "passes"}

    run(n, body, limit=150)


@pytest.mark.parametrize(
    ("n", "options"),
    [
        (4, {}),
        (4, {"dtype": torch.bfloat16}),
        (4, {"algorithm": "sharded"}),
        (4, {"wrapper": "fsdp2"}),
        (6, {"wrapper": "hsdp"}),
    ],
    ids=str,
)
def test_outliers_in_turn_pass_without_a_warning_but_huge_ones_never(n, options):
    def body(rank):
        job = Job(**options)
        lines, warnings = listen(logging.INFO), listen()
        assert job.in_turn(30) == [[0], [], []]
        assert [job.in_turn(30) for _ in range(3)] == [[[], [], []]] * 3
        assert not job.robust.suspects() and not warnings
        assert [job.in_turn(3000) for _ in range(3)] == [[[0], [1], [2]]] * 3
        return lines, warnings

    lines, warnings = run(n, body)[0]
    (widened,) = [line for line in lines if "has widened" in line]
    assert widened.startswith("[limit-widened] step 1: ") and "because several ranks" in widened
    assert warnings[0].startswith(f"[outlier-gradient] step 12: {RULE} has clipped")


@pytest.mark.parametrize(
    ("factor", "period", "named"),
    [(10, 1, 3), (1e6, 1, 3), (1e6, 10, 30), (1e36, 1, 1), (0, 1, 3)],
)
@on_ranks(4)
def test_a_fault_of_one_rank_is_treated_as_under_the_named_rule(factor, period, named):
    widening, fixed = jobs = Job(), Job(RULE)
    for step in range(-4, named + 3):
        for job in jobs:
            job.step({1: factor} if step > 0 and step % period == 0 else {})
        for own, other in zip(widening.model.parameters(), fixed.model.parameters(), strict=True):
            assert torch.equal(own.grad, other.grad)
        assert [each.rank for each in widening.robust.suspects()] == [1] * (step >= named)


@pytest.mark.parametrize(
    ("levels", "passes"),
    [([1e4], False), ([1e4] * 3, False), ([1] * 6 + [1e4] * 4, False), ([1e4] * 6, True)],
)
@on_ranks(4)
def test_only_a_level_that_has_lasted_lifts_the_ceiling(levels, passes):
    job = Job()
    for level in levels + [1] * 5:
        job.step(dict.fromkeys(range(4), level))
    assert job.in_turn(3000) == ([[0], [], []] if passes else [[0], [1], [2]])


@on_ranks(4)
def test_one_outlier_of_a_peer_does_not_excuse_a_periodic_fault_for_long():
    job = Job()
    job.step({0: 10})
    altered = [step for step in range(1, 121) if job.step({} if step % 12 else {1: 20})]
    assert altered == [108, 120]


@on_ranks(4)
def test_a_lasting_fault_overtakes_many_rare_samples():
    job = Job()
    assert [job.in_turn(30) for _ in range(31)][1:] == [[[], [], []]] * 30
    assert [job.step({1: 30}) for _ in range(50)] == [[]] * 27 + [[1]] * 23
    assert job.robust.state_dict()["budgets"][0][4] == (7, 32, 7)


@pytest.mark.parametrize("scale", [1, 1024])
def test_the_first_nan_that_makes_no_suspect_is_logged(scale):
    def body(rank):
        job, usual = Job(), dict.fromkeys(range(4), scale)
        job.step(dict.fromkeys(range(4), math.inf))
        lines, warnings = listen(logging.INFO), listen()
        for bad in ({}, {1: math.nan}, {}, {1: math.nan}, {2: 30 * scale}):
            job.step(usual | bad)
        assert not job.robust.suspects()
        return lines, warnings

    (nan, outlier), warnings = run(4, body)[0]
    assert nan.startswith(
        f"[non-finite-gradient] step 2: {RULE} has excluded the gradient of rank 1"
    )
    assert outlier.startswith(
        f"[outlier-gradient] step 5: {RULE} has clipped the gradient of rank 2"
    )
    assert warnings == ([nan] if scale == 1 else [])


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp2"])
@on_ranks(4)
def test_a_rule_that_the_user_names_does_not_widen(wrapper):
    named, changed = Job(RULE, wrapper=wrapper), Job(wrapper=wrapper)
    changed.robust.rule = "guarded_mean(f=1)"
    assert named.in_turn(30) == changed.in_turn(30) == [[0], [1], [2]]
    assert named.robust.report().widening == 0


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp2"])
@on_ranks(4)
def test_a_checkpoint_keeps_the_peaks_and_one_without_them_loads(wrapper):
    saved, loaded = Job(wrapper=wrapper), Job(wrapper=wrapper)
    saved.in_turn(30)
    state = saved.robust.state_dict()
    loaded.robust.load_state_dict(state)
    assert loaded.robust.state_dict() == state and loaded.step({3: 30}) == []
    old = state["budgets"][0][:3]
    loaded.robust.load_state_dict(state | {"budgets": [old]})
    assert loaded.step({3: 30}) == [3]
    for rest in ([[256]], [[1] * 257], [[], [-1]], [[], [], -1], [[], [], 0, math.nan], ["a"]):
        with pytest.raises(byzccl.InvalidArgument, match=r"budget|reach"):
            loaded.robust.load_state_dict(state | {"budgets": [(*old, *rest)]})


@on_ranks(4)
def test_an_altered_step_repeats_unless_the_seed_differs():
    def gradient(**options):
        job = Job(width=1 << 15, **options)
        assert job.step({1: 30}) == [1]
        return next(job.model.parameters()).grad

    first = gradient()
    assert torch.equal(first, gradient()) and not torch.equal(first, gradient(sketch_seed=1))
