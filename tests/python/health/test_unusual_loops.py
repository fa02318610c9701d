# SPDX-License-Identifier: MIT
"""Checks work in the loops of libraries for ranking, privacy, recommendation and rollouts."""

import logging

import pytest
import torch
import torch.distributed as dist
from probed import batch, mlp, train
from torch.distributed._shard import sharded_tensor
from torch.distributed._shard.sharding_spec import ChunkShardingSpec
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import DefectiveCollectives, DefectiveKernels
from byzccl.integrations.local_sgd import RobustModelAverager
from ranks import listen, on_ranks
from verified import clean_step


def cached_loss(model, step, parts, first_pass=True):
    """Like a contrastive loss that saves memory, it runs the model again from a hook."""

    @torch.enable_grad()
    def second_pass(_):
        for part in range(parts):
            model(batch(step * parts + part)).square().mean().backward()

    with torch.no_grad():
        loss = model(batch(step)).sum() if first_pass else torch.zeros(())
    loss.requires_grad_().register_hook(second_pass)
    return loss


@pytest.mark.parametrize(("layout", "parts"), [("DDP", 1), ("DDP", 18), ("FSDP2", 1)])
@on_ranks(3, limit=240)
def test_a_loss_that_caches_gradients_is_verified(rank, layout, parts):
    if layout == "DDP":
        model = DistributedDataParallel(mlp())
    else:
        model = fully_shard(mlp().bfloat16(), mesh=init_device_mesh("cpu", (3,)))
        model.register_forward_pre_hook(lambda _, inputs: inputs[0].bfloat16())
    said, robust = listen(), byzccl.robustify(model, verify_every=3 * parts, on_fault="warn")
    optimizer = train(model, 6, lambda step: cached_loss(model, step, parts))
    assert clean_step(robust) == 3 * parts and said == []
    with DefectiveKernels(rank == 1, kind="scale"):
        train(model, 5, lambda step: cached_loss(model, step, parts), optimizer)
    assert [(each.rank, each.outcome) for each in robust.verdicts()] == [(1, "device")]


@on_ranks(3, limit=150)
def test_a_loop_in_which_no_step_can_begin_is_told_why(rank):
    said, model = listen(), DistributedDataParallel(mlp())
    robust = byzccl.robustify(model, against="faults", verify_every=3)
    train(model, 20, lambda step: cached_loss(model, step, 1, first_pass=False))
    assert clean_step(robust) == -1 and "straggler" not in str(said)
    assert ["only inside of backward passes" in each for each in said] == [True] * (rank == 0)


class WithTable(torch.optim.Optimizer):
    """It lists a table that other code updates, as TorchRec's optimizer does."""

    def __init__(self, model, table):
        super().__init__(model.parameters(), {})
        self.param_groups.append({"params": [table]})
        self.state[table] = {"momentum": table}
        self.dense = torch.optim.SGD(model.parameters(), 0.1)
        self.zero_grad = self.dense.zero_grad

    def step(self):
        self.dense.step()


@pytest.mark.parametrize("entry", ["robustify", "verify"])
@on_ranks(3, limit=150)
def test_an_unreadable_tensor_is_only_not_covered(rank, entry):
    table = sharded_tensor.ones(ChunkShardingSpec(0, [f"rank:{k}/cpu" for k in range(3)]), 6, 4)
    warnings, said, model = listen(), listen(logging.INFO), DistributedDataParallel(mlp())
    if entry == "verify":
        owner = closed = byzccl.verify(3)
    else:
        closed = (owner := byzccl.robustify(model, against="faults", verify_every=3)).watch
    train(model, 9, optimizer=WithTable(model, table))
    closed.close()
    assert warnings == [] and clean_step(owner) == 6
    assert ("subclassed tensors" in str(said)) == (rank == 0)


@on_ranks(3, limit=150)
def test_local_sgd_has_no_clean_step_while_an_optimizer_holds_nan(rank):
    said, model = listen(), mlp()
    averager = RobustModelAverager(model, period=1, verify_every=3, on_fault="warn")
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(12):
        if (rank, step) == (1, 5):
            optimizer.state[model[0].weight]["exp_avg"][0, 0] = torch.nan
        train(model, 1, optimizer=optimizer)
        averager.average_parameters(model.parameters())
    assert clean_step(averager.robust) == 3 and ("[non-finite-model]" in str(said)) == (rank == 0)


@pytest.mark.parametrize("way", ["summed", "Opacus", "scaled", "summed alone"])
@on_ranks(3, limit=150)
def test_only_gradients_that_bypass_the_rule_cause_a_warning(rank, way):
    def replace(*_):
        dist.all_reduce(tokens := torch.ones(()))
        for each in model.parameters():
            each.grad = each.grad / tokens
            if way != "scaled":
                dist.all_reduce(each.grad, group=alone if way == "summed alone" else None)

    said, model, (alone, _) = listen(), DistributedDataParallel(mlp()), dist.new_subgroups(1)
    byzccl.robustify(model, against="faults", verify_every=0 if way == "Opacus" else 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if way == "Opacus":
        model.module[0].weight.summed_grad = None
    for step in range(5):
        optimizer.zero_grad()
        model(batch(step)).square().mean().backward()
        replace()
        optimizer.step()
    expected = way == "Opacus" or (way, rank) == ("summed", 0)
    assert [each.startswith("[gradients-replaced]") for each in said] == [True] * expected


@on_ranks(4, limit=240, fresh=True)
def test_a_sum_between_the_groups_of_two_robustified_models_is_verified(rank):
    def loss(step):
        dist.all_reduce((y := model(batch(step))).detach(), group=mesh.get_group(1))
        return y.square().mean()

    said, mesh = listen(logging.INFO), init_device_mesh("cpu", (2, 2))
    model = DistributedDataParallel(mlp(rank % 2), process_group=mesh.get_group(0))
    robust = byzccl.robustify(model, against="faults", verify_every=4)
    optimizer = train(model, 10, loss)
    assert robust.verdicts() == () and robust.verified().collectives["all_reduce"] == 8
    assert "some calls" not in str(said) and "some collectives" not in str(said)
    with DefectiveCollectives(rank == 1, "all_reduce"):
        train(model, 7, loss, optimizer)
    assert [each.outcome for each in robust.verdicts()] == ["collective"]
    assert clean_step(robust) == 8


@pytest.mark.parametrize("trainers", [1, 0])
@on_ranks(2, limit=150)
def test_a_rank_that_only_generates_is_verified_beside_one_that_trains(rank, trainers):
    def take_steps(count):
        for step in range(count):
            if rank < trainers:
                train(net, 1, optimizer=optimizer)
            with torch.no_grad():
                dist.broadcast(net(batch(step)), 1)
            dist.barrier()
            verifier.step()

    warnings, said, net = listen(), listen(logging.INFO), mlp()
    optimizer = torch.optim.AdamW(net.parameters())
    with byzccl.verify(4, manual_steps=True) as verifier:
        take_steps(7)
        assert clean_step(verifier) == (4 if trainers else -1)
        assert bool(warnings) == (rank == trainers == 0)
        assert ("any training on rank 1" in str(said)) == (rank < trainers)
        with DefectiveKernels(rank == 1, kind="scale"):
            take_steps(8)
    assert [(each.rank, each.outcome) for each in verifier.verdicts()] == [(1, "device")]
