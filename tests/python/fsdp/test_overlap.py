# SPDX-License-Identifier: MIT
"""Against attackers, a group's reduction overlaps with the backward pass of the next group."""

from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule, fully_shard

import byzccl
from byzccl.attack import inject
from ranks import on_ranks
from shard_modes import MODES, model_of
from shards import net, once, sharded, shards, train


@pytest.fixture(autouse=True, params=[True, False], ids=["as on the CPU", "as on GPUs"])
def order(request, monkeypatch):
    monkeypatch.setattr("byzccl.fsdp._reduce_scatter._runs_in_background", lambda _: request.param)


def in_backward_of(layer, call):
    """Makes the backward pass run `call` before it passes `layer`."""

    def after_forward(module, inputs, output):
        output.register_hook(lambda _: call())

    return layer.register_forward_hook(after_forward)


@pytest.mark.parametrize("adds", [False, True])
@on_ranks(3)
def test_the_backward_pass_continues_before_all_ranks_have_a_groups_gradient(rank, adds):
    model = sharded(reshard_after_forward=False)
    for module in model.modules():
        if adds and isinstance(module, FSDPModule):
            module.set_gradient_divide_factor(1.0)
            module.set_force_sum_reduction_for_comms(True)
    robust = byzccl.robustify(model, against="attackers", timeout=10)
    # Rank 0 reaches the barrier after the group of layer 2, and the others before it.
    in_backward_of(model[1 if rank == 0 else 3], dist.barrier)
    once(model, rank, 0)
    assert robust.reports().keys() == {"0", "2", ""}


@on_ranks(2, limit=120)
def test_no_gradient_changes(rank):
    for name, mode in MODES.items():
        steps = []
        for integrity in ("none", "audited"):
            model = model_of(mode, None)
            byzccl.robustify(model, "mean", integrity=integrity)
            steps.append(train(model, rank, 1, mode.backward))
        torch.testing.assert_close(*steps, rtol=0, atol=0, msg=name)


@on_ranks(3)
def test_two_blocks_may_share_a_group(rank):
    model, plain = net(), sharded()
    fully_shard([model[0], model[2]])
    robust = byzccl.robustify(fully_shard(model), "mean", integrity="audited")
    torch.testing.assert_close(train(model, rank, 2), train(plain, rank, 2))
    assert robust.reports().keys() == {"0", ""}


@on_ranks(2)
def test_an_optimizer_in_the_backward_pass_gets_the_aggregate(rank):
    model, plain, seen = sharded(), sharded(), []
    byzccl.robustify(model, "mean", integrity="audited")
    model[2].weight.register_post_accumulate_grad_hook(
        lambda p: seen.append(p.grad.to_local().clone())
    )
    for each in (model, plain):
        once(each, rank, 0)
    torch.testing.assert_close(seen, [plain[2].weight.grad.to_local()])


@on_ranks(2)
def test_an_exception_in_the_next_group_keeps_the_accumulated_gradient(rank):
    model = sharded(reshard_after_forward=False)
    byzccl.robustify(model, "mean", integrity="audited")
    once(model, rank, 0)
    weight = model[2].weight
    accumulated = weight.grad.to_local().clone()
    in_backward_of(model[1], lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        once(model, rank, 1)
    assert torch.equal(weight.grad.to_local(), accumulated)


@on_ranks(3)
def test_errors_keep_nobody_waiting_and_the_next_step_begins_cleanly(rank):
    errors = [KeyError("mine")] * (rank == 1)

    def tamper(gradient):
        if errors:
            raise errors.pop()

    model, plain = sharded(), sharded()
    with inject(tamper=tamper):
        robust = byzccl.robustify(model, "mean", integrity="audited", timeout=10)
    with pytest.raises(KeyError, match="mine") if errors else nullcontext():
        once(model, rank, 0)
    robust.rule = "median" if rank == 1 else "mean"
    with pytest.raises(byzccl.MismatchError, match="rule"):
        once(model, rank, 0)
    assert all(shard.isnan().all() for shard in shards(model))
    robust.rule = "mean"
    model.zero_grad()
    for each in (model, plain):
        once(each, rank, 0)
    torch.testing.assert_close(shards(model), shards(plain))
