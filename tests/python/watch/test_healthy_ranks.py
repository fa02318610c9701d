# SPDX-License-Identifier: MIT
"""Healthy ranks get the plain mean, and the user learns of every other result."""

import logging

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
import replicas
import shards
from benchmarks.cases import healthy
from ranks import listen, on_ranks, run

TEXT = torch.randint(32, 123, (4096, 2), generator=torch.Generator().manual_seed(0))


@on_ranks(4)
def test_a_bad_rank_in_16_accumulated_passes_leaves_the_others_gradient_whole(rank):
    found = []
    for is_bad in (False, True):
        model = healthy.wrap(healthy.Model("none"), "ddp")
        byzccl.robustify(model, against="faults")
        if is_bad and rank == 1:
            model.module.head.weight.register_hook(lambda gradient: gradient + 1000)
        for step in range(16):
            healthy.backward(model, "none", TEXT[:64], step)
        found.append(shards.gradients(model))
    clean, guarded = found
    assert (guarded - clean).norm() < 0.25 * clean.norm()
    assert guarded @ clean > 0.97 * clean @ clean


@pytest.mark.parametrize("kind", [replicas, shards], ids=["DDP", "FSDP"])
def test_the_first_altered_gradient_is_logged_and_frequent_ones_get_advice(kind):
    def body(rank):
        model = shards.sharded() if kind is shards else replicas.model(broadcast_buffers=False)
        robust = byzccl.robustify(model, "clipped_mean(f=1,centered=1,threshold=50)")
        byzccl.watch(robust, threshold=1e12)
        lines = listen()
        for step in range(7):
            model.zero_grad()
            factor = 1000 if step > 0 and rank == step % 3 else 1
            (factor * model(kind.batch(rank, step)).square().mean()).backward()
        robust.watch.close()
        per_step = 3 if kind is shards else 1
        assert robust.altered == (2 * per_step,) * 3 + (0,)
        state = robust.state_dict()
        assert state["altered"] == list(robust.altered) and state["budgets"][0][1] == (0,)
        return lines

    (first, frequent), *others = run(4, body)
    assert others == [[], [], []]
    assert (
        first.startswith("[outlier-gradient] step 1: clipped_mean")
        and "the gradient of rank 1 (" in first
    )
    assert "has altered 5 of 6 steps" in frequent and "robust.weights" in frequent


@on_ranks(4)
def test_the_budget_survives_a_checkpoint_and_a_state_without_it_loads():
    def lone_step(state):
        model = healthy.wrap(healthy.Model("none"), "ddp")
        robust = byzccl.robustify(model, against="faults")
        if state is None:
            healthy.backward(model, "none", TEXT, 0)
            return robust.state_dict()
        robust.load_state_dict(state)
        (model(TEXT[:256]) * (1000 if dist.get_rank() == 1 else 0)).backward()
        return robust.altered

    state = lone_step(None)
    assert lone_step(state) == (0, 1, 0, 0)
    later = ("altered", "unguarded", "passes", "budgets")
    assert lone_step({k: v for k, v in state.items() if k not in later}) == (0,) * 4
    for budgets in (3, [([-1.0], [], 0.0)], [(["a"], [], 0.0)]):
        with pytest.raises(byzccl.InvalidArgument, match=r"budgets|reach"):
            lone_step(state | {"budgets": budgets})


def test_a_small_persistent_fault_only_warns_until_it_grows():
    def body(rank):
        model = healthy.wrap(healthy.Model("none"), "ddp")
        robust = byzccl.robustify(model, against="faults")
        byzccl.watch(robust, policy="raise")
        factor = [1.5]
        if rank == 2:
            model.module.head.weight.register_hook(lambda gradient: factor[0] * gradient)

        def train(steps):
            for step in steps:
                model.zero_grad()
                healthy.backward(model, "none", TEXT, step)

        lines = listen()
        train(range(30))
        (suspect,) = robust.suspects()
        assert (suspect.rank, suspect.only_warns, robust.altered) == (2, True, (0,) * 4)
        factor[0] = 1000
        with pytest.raises(byzccl.SuspectError):
            train(range(30, 34))
        return lines

    lines = run(4, body)[0]
    assert "rank 2 (" in lines[0] and "it is faulty, or its data differ" in lines[0]
    assert "times farther out than most, 3rd time" in lines[-1]


def test_messages_give_the_rank_in_the_job_and_not_that_in_the_group():
    def body(rank):
        group = dist.new_group([1, 2, 3])
        if rank == 0:
            return None
        model = DistributedDataParallel(shards.net(), process_group=group)
        robust = byzccl.robustify(model, against="faults")
        (model(shards.batch(rank, 0)).sum() * (torch.nan if rank == 3 else 1)).backward()
        (suspect,) = robust.suspects()
        return suspect.rank, suspect.job_rank, str(suspect).split(" (")[0]

    assert run(4, body)[1:] == [(2, 3, "rank 3")] * 3


@pytest.mark.parametrize(("factor", "member"), [(-1, None), (100, 2)])
@on_ranks(6)
def test_a_member_of_a_voter_is_named_only_if_its_norm_is_evidence(rank, factor, member):
    model = DistributedDataParallel(shards.net())
    robust = byzccl.robustify(model, against="faults", ranks_per_voter=2)
    for step in range(3):
        model.zero_grad()
        loss = (model(0.01 * shards.batch(rank, step)) - 3).square().mean()
        (loss * (factor if rank == 2 else 1)).backward()
    assert [(suspect.rank, suspect.member) for suspect in robust.suspects()] == [(1, member)]


@pytest.mark.quick("4")
@pytest.mark.parametrize("n", [1, 2, 4])
def test_against_faults_runs_on_any_number_of_ranks_and_says_what_it_chose(n):
    def body(rank):
        lines = listen(logging.INFO)
        for model, kind in (
            (replicas.model(broadcast_buffers=False), replicas),
            (shards.sharded(), shards),
        ):
            robust = byzccl.robustify(model, against="faults")
            kind.once(model, rank, 0)
            assert robust.against == "faults" and not robust.suspects()
            assert robust.rule == ("mean" if n < 3 else "clipped_mean(f=1,centered=1)")
        return lines

    chosen = 'uses clipped_mean(f=1,centered=1), algorithm="sketched"'
    # A single rank also takes in its first check when it closes.
    lines = [line for line in run(n, body)[0] if n > 1 or "] step 0:" not in line]
    assert len(lines) == 2
    assert all(
        line.endswith(f"{chosen}.") if n == 4 else "[too-few-voters]" in line for line in lines
    )


@pytest.mark.quick
def test_against_attackers_only_a_rank_that_deviates_is_named():
    def body(rank):
        ddp = DistributedDataParallel(torch.nn.Linear(50, 1, bias=False))
        robust = byzccl.robustify(ddp, against="attackers")
        generator = torch.Generator().manual_seed(rank)

        def warnings(steps, sign):
            lines = listen()
            for _ in range(steps):
                ddp.zero_grad()
                ddp(sign + 0.2 * torch.randn(50, generator=generator)).sum().backward()
            robust.watch.look()
            return list(lines)

        assert warnings(60, 1) == []
        assert robust.altered == (0, 0, 0, 0)
        return warnings(10, -1 if rank == 2 else 1)

    (line,) = run(4, body)[0]
    assert ": rank 2 " in line


@on_ranks(3)
def test_against_leaves_every_given_keyword_as_it_is():
    def chosen(model=None, *rule, **options):
        model = model or replicas.model(broadcast_buffers=False)
        robust = byzccl.robustify(model, *rule, **options)
        communicator = getattr(robust, "communicator", None) or robust.communicators[0]
        assert "momentum_by_rank" not in robust.state_dict()
        return (
            robust.rule,
            communicator.algorithm,
            communicator._options.integrity,
            robust._step.history,
        )

    rule = "arc+nnm+geometric_median(f=1)"
    assert chosen(against="attackers") == (rule, "sharded", "audited", True)
    assert chosen(shards.sharded(), against="attackers") == (rule, "sharded", "audited", True)
    given = {"integrity": "none", "history": False}
    assert chosen(against="attackers", **given) == (rule, "sharded", "none", False)
    released = ("guarded_mean(f=1)", "sharded", "none", False)
    assert chosen(None, released[0], against="faults", algorithm="sharded") == released
    assert chosen(None, released[0]) == released and chosen() == chosen(against="faults")
    assert chosen(against="faults", sketch_seed=1)[1] == "sketched"
    with pytest.raises(byzccl.InvalidArgument, match='"faults" or "attackers", got "bugs"'):
        chosen(against="bugs")


@on_ranks(3)
def test_too_few_participants_get_their_mean_against_faults(rank):
    alone, model = shards.net(), DistributedDataParallel(shards.net())
    robust = byzccl.robustify(model, against="faults", participating=rank == 2)
    shards.once(model, rank, 0)
    shards.once(alone, 2, 0)
    assert torch.equal(shards.gradients(model), shards.gradients(alone)) and robust.unguarded == 1
