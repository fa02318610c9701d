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
from witnesses import Witnesses, exponent

import byzccl
from byzccl import _C
from ranks import listen, on_ranks, run

RULE = "clipped_mean(f=1,centered=1)"


class Reference:
    """docs/rules.md, section 10, for finite gradients without weights or sparse buckets."""

    def __init__(self, n, f):
        self.n, self.recent, self.exceeded, self.stage = n, [], [False] * n, Witnesses(n, f)

    def step(self, buckets):
        """Returns the flagged rows of each bucket."""
        before, S, N, spent, flagged = median_low(self.recent or [0]), 0, 0, [0] * self.n, []
        for bucket in buckets:
            S += bucket.typical_reach
            N += median_low(bucket.norms.square().tolist())
            T, R, rows = max(S, before), max([S, *self.recent]), []
            for i, reach in enumerate(bucket.reach.tolist()):
                spent[i] += reach
                is_far = reach > 9 * bucket.typical_reach and (self.exceeded[i] or spent[i] > 9 * T)
                if is_far and not self.stage.passes(i, spent[i], R, self.exceeded[i]):
                    rows.append(i)
            flagged.append(tuple(rows))
        self.stage.end_step(T, N)
        for i in range(self.n):
            self.exceeded[i] = spent[i] > 9 * (S if self.exceeded[i] else T)
        self.recent = [*self.recent[-4:], S]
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

    def step(self, factors, mean=0.0, scaler=None):
        """Multiplies some voters' gradients, and returns the voters that were altered."""
        before = self.robust.altered
        self.model.zero_grad()
        loss = self.model(
            self.x.normal_(mean, generator=self.generator) * factors.get(self.voter, 1)
        )
        (scaler.scale(loss) if scaler else loss).backward()
        return [voter for voter, count in enumerate(self.robust.altered) if count > before[voter]]

    def in_turn(self, factor, **options):
        return [self.step({voter: factor}, **options) for voter in range(3)]


class Local:
    """Like Job, for four vectors in this process."""

    def __init__(self, has_momentum=False):
        self.budget, self.generator = _C.StepBudget(has_momentum), torch.Generator().manual_seed(0)

    def step(self, factors, mean=0.0):
        x = mean + torch.randn(4, 64, generator=self.generator)
        for voter, factor in factors.items():
            x[voter] *= factor
        self.budget.begin_step()
        _, self.report = _C.aggregate_with_budget(self.budget, x, _C.Rule(RULE))
        return self.report.flagged

    in_turn = Job.in_turn


@pytest.mark.parametrize(("n", "steps"), [(3, 200), (8, 120)])
def test_the_decisions_and_the_state_are_those_of_the_definition(n, steps):
    def body(rank):
        job, reference, draw = Job(), Reference(n, max(1, n // 4)), random.Random(0)
        for step in range(steps):
            factors = torch.ones(n, 2, 1) * (1e-3 if step >= 65 else 1)
            if 45 <= step < 55:
                factors[1] *= 20
            elif draw.random() < 0.6:
                factors[draw.randrange(n), draw.randrange(2)] *= 10 ** draw.uniform(0, 4.5)
            job.step({rank: factors[rank]}, mean=3 * (step >= steps - 30))
            buckets = job.robust.report().buckets
            assert [bucket.flagged for bucket in buckets] == reference.step(buckets), step
            peaks, leads, age, pull = job.robust.state_dict()["budgets"][0][3:7]
            assert [*peaks, *[0] * n][:n] == reference.stage.peaks
            assert [*leads, *[0] * n][:n] == reference.stage.leads
            assert age == step + 1 and pull == pytest.approx(reference.stage.pull)
        assert reference.stage.outcomes == {"ahead", "ceiling", "evidence", "passes", "pull"}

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
        assert job.in_turn(30) == [[0], [1], []]
        assert [job.in_turn(30) for _ in range(3)] == [[[], [], []]] * 3
        assert not job.robust.suspects() and not warnings
        assert [job.in_turn(3000) for _ in range(3)] == [[[0], [1], [2]]] * 3
        return lines, warnings

    lines, warnings = run(n, body)[0]
    (widened,) = [line for line in lines if "has widened" in line]
    assert widened.startswith("[limit-widened] step 2: ") and "because several ranks" in widened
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


@pytest.mark.parametrize(("mean", "passes"), [(0, False), (3, True)])
def test_the_ceiling_rises_only_while_the_other_gradients_agree(mean, passes):
    job = Local()
    for _ in range(80):
        job.step({}, mean)
    assert job.in_turn(1e4, mean=mean) == [[0], [1], [] if passes else [2]]
    assert job.report.above_ceiling == ([] if passes else [2])
    assert (job.report.step_reach[2] < job.report.ceiling_reach) == passes


def test_peaks_stay_valid_when_the_other_gradients_vanish():
    job = Local()
    job.in_turn(30)
    tiny = dict.fromkeys(range(4), 1e-6)
    for _ in range(10):
        job.step(tiny)
    assert job.step(tiny | {3: 30}) == [] and job.step(tiny | {0: 1000}) == [0]


def test_peaks_are_halved_every_512_steps():
    job = Local()
    job.budget.load([1.0], [], 0.0, [140, 1], [], 510)
    for peaks in [140, 1], [139], [139]:
        job.step({})
        assert job.budget.history()[3] == peaks


@pytest.mark.parametrize("period", [1, 12])
def test_one_odd_batch_excuses_no_fault(period):
    job = Local()
    job.step({0: 100})
    altered = [step for step in range(1, 61) if job.step({} if step % period else {1: -20})]
    assert altered == list(range(period, 61, period))


@pytest.mark.parametrize(("period", "passed"), [(1, 1), (5, 3)])
def test_after_many_rare_samples_a_fault_passes_only_a_few_times(period, passed):
    job = Local()
    assert [job.in_turn(30) for _ in range(30)][1:] == [[[], [], []]] * 29
    job.step({})
    altered = [job.step({} if step % period else {3: 30}) for step in range(20 * period)]
    assert altered[::period] == [[]] * passed + [[3]] * (20 - passed)


@pytest.mark.parametrize("has_momentum", [False, True])
def test_a_fading_outlier_passes_only_as_momentum(has_momentum):
    job = Local(has_momentum)
    job.in_turn(100)
    job.step({})
    job.budget.load(*job.budget.history()[:4])  # It drops the leads.
    altered = [job.step({3: 100 * 0.9**step}) for step in range(20)]
    assert altered == [[]] + [[] if has_momentum else [3]] * 19


@on_ranks(4)
def test_with_momentum_a_rare_sample_passes_whole_but_a_lasting_fault_does_not():
    job, resumed = Job(momentum=0.8), Job(momentum=0.8)
    for voter in range(2):
        altered = [job.step({voter: 100} if step == 5 else {}) for step in range(30)]
        assert altered[5:10] == [[voter]] * 5
    assert job.step({2: 100}) == []
    resumed.robust.load_state_dict(job.robust.state_dict())
    for each in job, resumed:
        assert [each.step({}) for _ in range(25)] == [[]] * 25
    # It passes once for each of the six leads of the clipped samples, and once within its tail.
    assert [job.step({3: 30}, mean=3 * (job.voter == 3)) for _ in range(20)][8:] == [[3]] * 12


@on_ranks(4)
def test_an_outlier_of_few_samples_counts_by_its_weight():
    job = Job()
    job.in_turn(30)
    job.step({})
    for weight, altered in (1, []), (100, [3]):
        job.robust.weights = weight if job.voter == 3 else 100
        assert job.step({3: 400}) == altered
        job.step({})


@on_ranks(4)
def test_rare_samples_pass_and_a_fault_does_not_while_a_grad_scaler_changes_its_scale():
    job, scaler = Job(), torch.amp.GradScaler("cpu", 1024.0, growth_interval=4)
    optimizer, scales = torch.optim.SGD(job.model.parameters(), 0.0), []

    def step(factors):
        altered = job.step(factors, scaler=scaler)
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
        return altered

    assert [step({voter % 4: 30}) for voter in range(40)] == [[0], [1]] + [[]] * 38
    for _ in range(3):
        step(dict.fromkeys(range(4), math.inf))
    assert scales[-1] == scales[-4] / 8 == 1024 * 2**7
    assert [step({voter: 30}) for voter in range(4)] == [[]] * 4
    assert [step({1: -30}) for _ in range(10)] == [[]] + [[1]] * 9


@pytest.mark.parametrize("scale", [1, 1024])
def test_the_first_nan_that_makes_no_suspect_is_logged(scale):
    def body(rank):
        job, usual = Job(verify_every=0), dict.fromkeys(range(4), scale)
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
    good = dict(
        zip(
            ("peaks", "leads", "steps", "pull", "tails", "version"),
            ((), (), 0, 0, (), 2),
            strict=True,
        )
    )
    for name, bad in [
        ("peaks", [256]),
        ("peaks", [1] * 257),
        ("peaks", "a"),
        ("leads", [7]),
        ("steps", 512),
        ("pull", math.nan),
        ("pull", 161),
        ("tails", [-1]),
        ("version", 3),
    ]:
        rest = (good | {name: bad}).values()
        with pytest.raises(byzccl.InvalidArgument, match="budget"):
            loaded.robust.load_state_dict(state | {"budgets": [(*old, *rest)]})


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp2"])
@on_ranks(4)
def test_the_relative_peaks_of_release_0_8_0_become_absolute(wrapper):
    job = Job(wrapper=wrapper)
    recent, lasting_reach = (400.0, 600.0, 1e9), 1e5
    old = recent, (), 250.0, (9, 0, 9), (32, 0, 32), 16000, lasting_reach
    state = job.robust.state_dict() | {"budgets": [old]}
    for factor, altered in (30, []), (300, [3]):
        job.robust.load_state_dict(state)
        peak = 9 + exponent(600)
        assert job.robust.state_dict()["budgets"][0][3:] == ((peak, 0, peak), (), 0, 0, (), 2)
        assert job.step({3: factor}) == altered


def test_relative_peaks_without_a_typical_reach_are_dropped_and_huge_ones_are_limited():
    budget = _C.StepBudget()
    for recent, peaks in ([], []), ([1.0], [133, 255]):
        budget.load(recent, [], 0.0, [5, 200], version=1)
        assert budget.history()[3] == peaks


@on_ranks(4)
def test_an_altered_step_repeats_unless_the_seed_differs():
    def gradient(**options):
        job = Job(width=1 << 15, **options)
        assert job.step({1: 30}) == [1]
        return next(job.model.parameters()).grad

    first = gradient()
    assert torch.equal(first, gradient()) and not torch.equal(first, gradient(sketch_seed=1))
