# SPDX-License-Identifier: MIT
"""The watch identifies the faulty rank or replica in training under FSDP2 and HSDP."""

import math
import re
import warnings

import pytest
import torch
from torch.distributed.fsdp import register_fsdp_forward_method

import byzccl
from byzccl.attack import inject
from byzccl.fsdp._watch import WatchedSelections
from ranks import listen, on_ranks, run
from shard_modes import Recomputed
from shards import batch, mesh_of, net, sharded, train

RULE = "guarded_mean(f=1)"
REPLICAS, SHARDS = 3, 2


def robustified(rank, *, replicated, rule=RULE, tamper=None):
    """Under FSDP, rank 2 of four is faulty. Under HSDP, one rank of the last replica is."""
    model = sharded(mesh=mesh_of(REPLICAS, SHARDS) if replicated else None)
    tamper = tamper or (lambda gradient: gradient.mul_(-100))
    with inject(tamper=tamper if rank == (5 if replicated else 2) else None):
        return model, byzccl.robustify(model, rule)


both = pytest.mark.parametrize("replicated", [False, True], ids=["FSDP", "HSDP"])


def ranks_of(replicated):
    return REPLICAS * SHARDS if replicated else 4


@pytest.mark.quick("FSDP")
@both
def test_the_bad_one_is_named_once_without_asking(replicated):
    def body(rank):
        lines = listen()
        model, robust = robustified(rank, replicated=replicated)
        train(model, rank, 6)
        (suspect,) = robust.suspects()
        assert (suspect.rank, suspect.suspect_since, suspect.streak) == (2, 2, 6)
        assert suspect.exclusion_rate == 1 and suspect.times_farther > 10
        assert not replicated or robust.excluded == (0, 0, 6)
        assert len(robust.watch.ranks()) == (REPLICAS if replicated else 4)
        return lines

    said, *others = run(ranks_of(replicated), body)
    name = r"replica 2 \(ranks 4 to 5 on \S+\)" if replicated else r"rank 2 \(\S+\)"
    farther = r"is [\d,]+ times farther out than most, 3rd time in 20 steps"
    farther += "" if replicated else r"(, and deviates most in \S+)?"  # The root has no name.
    assert len(said) == 2 and re.match(rf"\[suspect-rank\] step 2: {name} {farther}\. ", said[1]), (
        said
    )
    assert re.match(
        rf"\[outlier-gradient\] step 0: \S+ has excluded the gradient of {name}", said[0]
    )
    assert not any(others)


@pytest.mark.parametrize("hooked", [True, False], ids=["inner module", "forward method"])
@on_ranks(3)
def test_steps_are_counted_whichever_forward_is_called(rank, hooked):
    """Trainers call an inner module. A registered forward method runs no forward hook at all."""
    inner = net()
    inner[2] = Recomputed(inner[2], reentrant=True)  # Its inner backward pass is not a step.
    task = torch.nn.ModuleDict({"net": sharded(inner)})
    inner.run = inner.forward
    register_fsdp_forward_method(inner, "run")
    robust = byzccl.robustify(task, RULE)
    byzccl.watch(robust, policy="raise")

    def step(number):
        loss = (inner if hooked else inner.run)(batch(rank, number)).square().mean()
        (loss * (1000 if rank == 1 else 1)).backward()

    for number in range(3):
        step(number)
        recorded = robust.watch.source.steps(number)
        assert [group.step for group in recorded] == [number] * 3
    with pytest.raises(byzccl.SuspectError, match="rank 1"):
        step(3)
    step(4)


def nan_in_layer_2(gradient):
    """With padding for four ranks, the parameter group of layer "2" has 80 elements."""
    if gradient.numel() == 80:
        gradient[0] = math.nan


@pytest.mark.parametrize(
    ("tamper", "steps", "fields"),
    [
        (nan_in_layer_2, 1, {"not_finite": 1, "bad_parameter": "2", "bad_bucket": None}),
        (lambda g: g.mul_(1e4 if g.numel() == 80 else 10), 3, {"deviating_parameter": "2"}),
        (torch.Tensor.zero_, 3, {"zeros": 3}),
    ],
    ids=["not finite", "outlier", "zeros"],
)
@on_ranks(4)
def test_the_record_of_a_suspect_says_what_is_wrong_and_where(rank, tamper, steps, fields):
    model, robust = robustified(rank, replicated=False, tamper=tamper)
    train(model, rank, steps)
    (suspect,) = robust.suspects()
    assert suspect.rank == 2 and {name: getattr(suspect, name) for name in fields} == fields
    assert robust.report().zeros == ((2,) if "zeros" in fields else ())


@both
def test_an_ignored_one_has_no_say_until_it_is_released(replicated):
    def body(rank):
        factor = [-100.0]
        model, robust = robustified(
            rank, replicated=replicated, tamper=lambda gradient: gradient.mul_(factor[0])
        )
        byzccl.watch(robust, policy="ignore")
        train(model, rank, 3)
        factor[0] = 1.0
        weights = []
        for step in range(4):
            if step == 2:
                robust.watch.release(2)
            train(model, rank, 1)
            weights.append(robust.report().weights[2].item() > 0)
            assert (2 in robust.report().participating) == weights[-1]
            assert not robust.report().broken
        assert robust.suspects() == ()
        assert weights == [False, False, True, True]

    run(ranks_of(replicated), body)


@both
def test_distances_are_measured_for_a_column_rule_and_change_nothing(replicated):
    def body(rank):
        seen = []
        for every in (0, 2):
            model, robust = robustified(rank, replicated=replicated, rule="median")
            if every:
                byzccl.watch(robust, measure_every=every, k=2)
            seen.append(train(model, rank, 4))
            with warnings.catch_warnings(record=True) as warned:
                warnings.simplefilter("always")
                suspects = [suspect.rank for suspect in robust.suspects()]
            assert (suspects, len(warned)) == (([2], 0) if every else ([], 1))
        for plain, measured in zip(*seen, strict=True):
            assert all(torch.equal(a, b) for a, b in zip(plain, measured, strict=True))

    run(ranks_of(replicated), body)


@on_ranks(4)
def test_measuring_leaves_out_a_rank_that_does_not_participate(rank):
    model, robust = robustified(rank, replicated=False, rule="median")
    byzccl.watch(robust, measure_every=1)
    robust.participating = rank != 2
    train(model, rank, 4)
    assert robust.suspects() == () and math.isnan(robust.watch.ranks()[2].reach)


def test_without_a_watch_nothing_is_measured():
    selections = WatchedSelections(byzccl._C.StepStatistics(3))
    selections.watch(True)
    selections.measure(every=2, rule=byzccl._C.Rule("krum(f=1)"))
    assert selections.measuring() is not None
    selections.watch(False)
    assert selections.measuring() is None


@on_ranks(1)
def test_late_reports_follow_one_step_later_unless_they_are_requested():
    communicator, tally, found = byzccl.Communicator(), byzccl._C.StepStatistics(1), []
    tally.watch(True)
    for step in range(5):
        for module in "ab":
            pending = communicator.all_reduce(torch.ones(1), "mean")._core
            tally.add(pending, None, module, 0, begins_step=module == "a", is_late=True)
        first = max((step + 1 for steps in found for step in steps), default=0)
        found.append([record.step for record in tally.steps(first, all=step == 2)])
    assert found == [[], [0, 0], [1, 1, 2, 2], [], [3, 3]]


@on_ranks(REPLICAS)
def test_the_copies_of_a_failed_selection_are_not_measured_later(rank):
    def reaches(fails_first):
        model = sharded(mesh=mesh_of(REPLICAS, 1))
        robust = byzccl.robustify(model, "median")
        watch = byzccl.watch(robust, measure_every=1)
        if fails_first:
            robust.rule = "trimmed_mean(f=1)" if rank == 0 else "median"
            with pytest.raises(byzccl.MismatchError):
                (1000**rank * model(batch(rank, 0)).sum()).backward()
            robust.rule = "median"
        train(model, rank, 1)
        return [record.reach for record in watch.ranks()]

    expected = reaches(fails_first=False)
    assert min(expected) > 0 and reaches(fails_first=True) == expected
