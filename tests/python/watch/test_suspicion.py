# SPDX-License-Identifier: MIT
"""Which ranks become suspects, based on the reports."""

import math
import pickle
import random

import pytest
import torch

import byzccl
from byzccl._base.machine import Machine
from byzccl._C import EqualGradients, Suspicion
from byzccl._monitor.watch.rule_traits import tolerated
from byzccl._monitor.watch.suspicion import Limits

N = 7
NODE = Machine("node-17", "GPU-ab12cd34-5678")


def vectors(step: int, bad: dict[int, float] | None = None) -> torch.Tensor:
    """[N, 50] normal values; those of bad ranks are multiplied."""
    stack = torch.randn(N, 50, generator=torch.Generator().manual_seed(step))
    for rank, factor in (bad or {}).items():
        stack[rank] *= factor
    return stack


def after(*steps: dict[int, float] | None, rule: str = "krum(f=2)", **limits: float) -> Suspicion:
    suspicion = Suspicion(N, Limits(**limits))
    for step, bad in enumerate(steps):
        suspicion.observe(step, [byzccl.explain(vectors(step, bad), rule)])
    return suspicion


def test_a_rank_is_a_suspect_when_it_was_an_outlier_k_times():
    far = {5: 40.0}
    assert after(far, far).suspects() == []
    suspicion = after(far, None, far, far)
    assert suspicion.suspects() == [5]
    record = suspicion.record(5, NODE, ignored=False)
    assert (record.suspect_since, record.first_bad_step) == (3, 0)
    assert (record.streak, record.recently, record.not_finite) == (2, 3, 0)
    assert record.exclusion_rate == 1.0 and record.reach > 0 and record.score > 0
    assert str(record) == "rank 5 (node-17 GPU-ab12cd34)"
    assert 20 < record.times_farther < 60
    said = f"is {record.times_farther:.0f} times farther out than most, 3rd time in 20 steps"
    assert suspicion.reason(5) == said


def test_it_is_none_any_more_when_it_was_well_for_m_steps():
    bad = [{5: 40.0}] * 3
    assert after(*bad, *[None] * 9, m=10).suspects() == [5]
    suspicion = after(*bad, *[None] * 10, m=10)
    assert suspicion.suspects() == []
    assert suspicion.record(5, NODE, ignored=False).suspect_since is None


def test_weight_0_makes_no_suspect():
    suspicion = after(*[None] * 30)
    assert suspicion.suspects() == []
    rates = [suspicion.record(rank, NODE, ignored=False).exclusion_rate for rank in range(N)]
    assert sum(rates) == pytest.approx(N - 1)  # krum takes one of N


@pytest.mark.parametrize("value", [math.nan, math.inf, 1e30])
def test_a_gradient_that_is_not_finite_makes_a_suspect_at_once(value):
    suspicion = after(None, {3: value})
    assert suspicion.suspects() == [3]
    record = suspicion.record(3, NODE, ignored=False)
    assert record.not_finite == 1 and record.reach == math.inf
    assert suspicion.reason(3).startswith("sent a gradient that is not finite")


def test_of_a_step_that_failed_closed_those_are_named_that_are_not_finite():
    """All rows then count as broken. A GradScaler causes such steps on purpose."""
    bad = {1: math.nan, 4: math.inf, 6: math.nan}
    assert after(bad, bad).suspects() == []
    assert after(bad, bad, bad).suspects() == [1, 4, 6]
    assert after(*[dict.fromkeys(range(N), math.nan)] * 9).suspects() == []


def test_the_worst_reduction_of_a_step_counts():
    suspicion = Suspicion(N, Limits(k=2))
    for step in range(2):
        reports = [
            byzccl.explain(vectors(step + 10 * part, {2: 40.0} if part == 1 else None), "krum(f=2)")
            for part in range(3)
        ]
        suspicion.observe(step, reports)
        assert suspicion.suspects() == ([2] if step == 1 else [])
    assert suspicion.record(2, NODE, ignored=False).recently == 2


def test_ranks_that_are_ignored_stay_as_they_were_until_they_are_forgiven():
    suspicion = after({5: math.nan}, m=3)
    for step in range(1, 9):
        suspicion.observe(step, [byzccl.explain(vectors(step), "krum(f=2)")], ignored={5})
    assert suspicion.suspects() == [5]
    suspicion.forgive(5)
    assert suspicion.suspects() == []


@pytest.mark.parametrize("rule", ["median", "mean", "bucketing(s=2)+median"])
def test_without_distances_between_ranks_nobody_is_named(rule):
    suspicion = after(*[{5: math.nan}] * 4, rule=rule)
    assert suspicion.is_blind() and suspicion.suspects() == []


def test_ranks_that_differ_from_equal_ones():
    suspicion = Suspicion(N, Limits(k=1))
    stack = torch.ones(N, 5)
    stack[2] += 1e-3
    suspicion.observe(0, [byzccl.explain(stack, "guarded_mean(f=1)")])
    assert suspicion.suspects() == [2]
    said = suspicion.reason(2)
    assert said == "differs from most, which are equal, 1st time in 20 steps"


@pytest.mark.parametrize("rule", ["krum(f=2)", "clipped_mean(f=1)", "median"])
def test_a_rank_that_sends_zeros_is_a_suspect_until_it_has_stopped_for_m_steps(rule):
    zero = {3: 0.0}
    assert after(zero, zero, rule=rule).suspects() == []
    suspicion = after(zero, None, zero, zero, rule=rule)
    assert suspicion.suspects() == [3]
    record = suspicion.record(3, NODE, ignored=False)
    assert (record.suspect_since, record.first_bad_step, record.zeros) == (3, 0, 3)
    assert suspicion.reason(3) == "sent a gradient that is exactly zero, 3rd time in 20 steps"
    assert after(*[zero] * 3, *[None] * 4, rule=rule, m=5).suspects() == [3]
    assert after(*[zero] * 3, *[None] * 5, rule=rule, m=5).suspects() == []
    assert after(*[zero] * 12, rule=rule).lasting() == {}


def test_zeros_that_are_no_fault():
    assert after(*[dict.fromkeys(range(N), 0.0)] * 3).suspects() == []
    assert after(*[dict.fromkeys(range(4), 0.0)] * 3).suspects() == []  # most ranks send zeros
    assert after(*[{3: 1e-12}] * 3).suspects() == []
    absent, partly = (Suspicion(N, Limits()) for _ in range(2))
    for step in range(3):
        stack, rule = vectors(step, {3: 0.0}), "krum(f=1)"
        absent.observe(
            step, [byzccl.explain(stack, rule, weights=[float(r != 3) for r in range(N)])]
        )
        partly.observe(step, [byzccl.explain(stack, rule), byzccl.explain(vectors(step), rule)])
    assert absent.suspects() == partly.suspects() == []


def now_and_then(factor: float, period: int, steps: int) -> list[dict[int, float] | None]:
    return [None if step % period else {5: factor} for step in range(steps)]


def test_a_rank_that_is_a_huge_outlier_now_and_then_is_a_suspect():
    assert after(*now_and_then(1e4, 30, 60)).suspects() == []
    suspicion = after(*now_and_then(1e4, 30, 61))
    record = suspicion.record(5, NODE, ignored=False)
    assert (record.suspect_since, record.recently, record.huge_outliers) == (60, 1, 3)
    said = f"is {record.times_farther:,.0f} times farther out than most, 3rd time in 1,000 steps"
    assert suspicion.reason(5) == said
    # With m = 3 the long window has 150 steps.
    assert after(*now_and_then(1e4, 5, 11), *[None] * 149, m=3).suspects() == [5]
    assert after(*now_and_then(1e4, 5, 11), *[None] * 150, m=3).suspects() == []


def test_rare_outliers_that_make_no_suspect():
    assert after(*now_and_then(20.0, 30, 91)).suspects() == []  # not huge
    assert after(*now_and_then(1e4, 30, 91), threshold=1e7).suspects() == []
    assert after(*now_and_then(1e4, 75, 301), m=3).suspects() == []  # too rare
    assert after(*[{5: 1e4}] * 5, *[None] * 20).suspects() == []  # one burst is over after m steps


def test_an_outlier_that_is_scaled_down_is_flagged_but_not_excluded():
    suspicion = after(None, *[{5: 40.0}] * 3, rule="clipped_mean(f=1)")
    record = suspicion.record(5, NODE, ignored=False)
    assert (record.suspect_since, record.exclusion_rate, record.flagged_rate) == (3, 0, 0.75)


def test_a_report_that_was_pickled_without_the_newer_fields_can_be_observed():
    report = byzccl.explain(vectors(0, {5: 40.0}), "krum(f=2)")
    for name in ("enforced", "ranks_per_voter", "norms", "zeros"):
        del vars(report)[name]
    old = pickle.loads(pickle.dumps(report))
    assert (old.enforced, old.ranks_per_voter, old.norms.numel(), old.zeros) == (True, 1, 0, ())
    suspicion = Suspicion(N, Limits(k=1))
    suspicion.observe(0, [old])
    assert suspicion.suspects() == [5]


def named_among_peers(steps):
    """Returns the first step at which each rank is a suspect under a recipe."""
    suspicion, named = Suspicion(N, Limits(), is_relative=True), {}
    for step, bad in enumerate(steps):
        suspicion.observe(step, [byzccl.explain(vectors(step, bad), "krum(f=2)")])
        named = dict.fromkeys(suspicion.firm_suspects(), step) | named
    return named


def on_all_ranks(factor, rates):
    draw = random.Random(0)
    return [{rank: factor for rank in range(N) if draw.random() < rate} for rate in rates]


@pytest.mark.parametrize(("factor", "rate"), [(10.0, 0.15), (100.0, 0.05), (0.0, 0.3)])
def test_what_all_ranks_show_makes_a_suspect_only_of_one_that_shows_it_far_more_often(factor, rate):
    steps = on_all_ranks(factor, [rate] * 230)
    assert after(*steps[:100]).suspects()
    named = named_among_peers(steps[:200] + [bad | {5: factor} for bad in steps[200:]])
    assert list(named) == [5] and named[5] >= 200


def test_zeros_that_become_common_make_no_suspect():
    assert named_among_peers(on_all_ranks(0.0, [0.01] * 300 + [0.45] * 100)) == {}


def test_a_fault_beside_outliers_of_its_peers_is_named_at_its_third_step():
    assert named_among_peers([{0: 10.0}, {1: 10.0}, *[None] * 298, *[{5: 10.0}] * 3]) == {5: 302}
    steps = on_all_ranks(20.0, [0.05] * 51)
    for step in (30, 40, 50):
        steps[step] = {5: 1e6}
    assert named_among_peers(steps) == {5: 50}


@pytest.mark.parametrize("factor", [40.0, 0.0])
def test_faulty_ranks_do_not_excuse_each_other(factor):
    assert named_among_peers([{1: factor, 5: factor}] * 3) == {1: 2, 5: 2}
    for pause in (0, 25):
        steps = [{1: factor}] * 5 + [None] * pause + [{5: factor}] * 3
        assert named_among_peers(steps) == {1: 2, 5: 7 + pause}


def test_after_all_ranks_have_overflowed_one_more_overflow_makes_no_suspect():
    search = [dict.fromkeys(range(N), math.inf)] * 4
    assert named_among_peers([None, {3: math.inf, 4: math.inf}]) == {3: 1, 4: 1}
    assert named_among_peers([*search, {3: math.inf}, None, {4: math.inf}]) == {}
    assert list(named_among_peers([*search, *[None] * 50, *[{3: math.inf}] * 10])) == [3]


@pytest.mark.parametrize(("scale", "named"), [(1.0, 90), (1024.0, 180)])
@pytest.mark.parametrize("overflowing", [4, N])
def test_a_failed_step_does_not_excuse_scattered_nans(overflowing, scale, named):
    usual = dict.fromkeys(range(N), scale)
    steps = [usual] * 29 + [usual | {5: math.nan}]
    failed = dict.fromkeys(range(overflowing), math.inf)
    assert named_among_peers([failed, *steps * 6]) == {5: named}


def test_scaled_gradients_that_overflow_on_all_ranks_make_no_suspect():
    usual = dict.fromkeys(range(N), 1024.0)
    assert named_among_peers([usual | bad for bad in on_all_ranks(math.inf, [0.04] * 300)]) == {}


def test_up_to_f_ranks_with_occasional_spikes_do_not_excuse_each_other():
    def named(*groups):
        spikes = [dict.fromkeys(group, 1e6) for group in groups]
        return named_among_peers([step for bad in spikes for step in [bad, *[None] * 29]])

    assert named(*[(1, 5)] * 3) == {1: 60, 5: 60}
    assert named(*[(1,), (5,)] * 4) == {5: 150, 1: 180}
    assert named(*[(1,), (3,), (5,)] * 4) == {}
    assert named((1,), *[(5,)] * 3) == {}


def test_among_scaled_gradients_only_repeated_overflows_make_a_suspect():
    assert named_among_peers([dict.fromkeys(range(N), 1024.0) | {3: math.inf}] * 7) == {3: 5}


def equal_in(*steps: torch.Tensor, k: int = 3, rule: str = "mda(f=1)") -> list[list[tuple]]:
    """Returns the groups of ranks with equal vectors that each step reports."""
    equal = EqualGradients(k, k)
    return [equal.observe([byzccl.explain(stack, rule)]) for stack in steps]


def with_equal(step: int, *groups: tuple[int, ...]) -> torch.Tensor:
    stack = vectors(step)
    for first, *others in groups:
        stack[others] = stack[first].clone()
    return stack


def test_ranks_that_send_the_same_gradient_are_reported_once():
    both = [with_equal(step, (2, 5)) for step in range(9)]
    assert equal_in(*both) == [[], [], [(2, 5)], *[[]] * 6]
    assert equal_in(*both[:2], vectors(2), *both[3:5]) == [[]] * 5
    groups = ((0, 3, 6), (1, 4))
    assert equal_in(with_equal(0, *groups), k=1) == [[(0, 3, 6), (1, 4)]]
    assert equal_in(torch.ones(N, 5), k=1) == [[tuple(range(N))]]
    # A third rank joins a pair.
    assert equal_in(both[0], with_equal(1, (2, 4, 5)), k=1) == [[(2, 5)], [(2, 4, 5)]]


def test_ranks_that_have_differed_before_may_have_to_be_equal_for_longer():
    equal = EqualGradients(2, later=4)
    steps = [with_equal(0, (0, 1)), *[with_equal(1, (0, 1), (2, 3))] * 4]
    found = [equal.observe([byzccl.explain(stack, "mda(f=1)")]) for stack in steps]
    assert found == [[], [(0, 1)], [], [], [(2, 3)]] and equal.streak({2, 3}) == 4


def test_only_equal_gradients_count():
    assert equal_in(vectors(0, {1: 0.0, 2: 0.0}), k=1) == [[]]
    stack = torch.zeros(N, 50)
    stack[:, 3] = torch.arange(N) * 1e-15
    assert equal_in(stack, k=1) == [[]]
    nothing = torch.full((N, 50), math.nan)
    assert equal_in(nothing, k=1) == [[]]
    assert equal_in(torch.ones(N, 5), k=1, rule="median") == [[]]
    equal = EqualGradients(1, 1)
    parts = [with_equal(0, (1, 2), (3, 4)), with_equal(1, (1, 2))]
    assert equal.observe([byzccl.explain(part, "krum(f=2)") for part in parts]) == [(1, 2)]


def test_a_failed_step_blames_no_absent_rank():
    suspicion, weights = Suspicion(N, Limits()), [float(rank != 3) for rank in range(N)]
    for step in range(3):
        stack = vectors(step, {1: math.nan, 4: math.nan})
        suspicion.observe(step, [byzccl.explain(stack, "krum(f=1)", weights=weights)])
    assert suspicion.suspects() == [1, 4]


@pytest.mark.parametrize(("rule", "f"), [("median", 3), ("krum(f=2)", 2), ("nnm(f=1)+mean", 1)])
def test_a_rule_without_f_tolerates_what_its_pre_aggregation_does(rule, f):
    assert tolerated(rule, N) == f
