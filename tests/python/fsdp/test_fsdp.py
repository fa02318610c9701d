# SPDX-License-Identifier: MIT
"""Tests byzccl.robustify on models under fully_shard, across real processes."""

import os
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from torch.distributed.fsdp import fully_shard

import byzccl
from byzccl._training import checkpoints
from byzccl.attack import inject
from ranks import await_events, mark, on_ranks
from shards import WIDTH, batch, gradients, net, once, sharded, train, unreduced


@pytest.mark.quick
@on_ranks(5)
def test_each_parameter_group_is_a_vote_of_each_rank(rank):
    rule = "krum(f=1)"
    sizes = [sum(p.numel() for p in net()[layer].parameters()) for layer in (0, 2, 3)]
    stacks = dict(zip(("0", "2", ""), unreduced(5).split(sizes, dim=1), strict=True))
    model = sharded()
    robust = byzccl.robustify(model, rule)
    assert robust.report() is None and robust.reports() == {}
    once(model, rank, 0)
    reports = robust.reports()
    assert reports.keys() == stacks.keys()
    for name, stack in stacks.items():
        assert torch.equal(reports[name].weights, byzccl.explain(stack, rule).weights)
    expected = torch.cat([byzccl.aggregate(stacks[name], rule) for name in ("0", "2", "")])
    torch.testing.assert_close(gradients(model), expected, rtol=0, atol=0)
    assert sum(robust.excluded) == 3 * 4
    assert robust.report().d >= stacks["0"].size(1)  # FSDP pads uneven shards.
    assert robust.state_dict()["steps"] == 3
    return robust.state_dict()


@on_ranks(4)
def test_what_takes_the_place_of_a_sum_is_as_large(rank):
    made = []
    for factor in (None, 1.0, 4.0, 8.0):
        model = fully_shard(net())
        if factor is not None:
            model.set_gradient_divide_factor(factor)
        byzccl.robustify(model, "median")
        once(model, rank, 0)
        made.append(gradients(model))
    mean, total, same, half = made
    torch.testing.assert_close(total, 4 * mean)
    torch.testing.assert_close(same, mean)
    torch.testing.assert_close(half, mean / 2)


@pytest.mark.quick("krum(f=1)")
@pytest.mark.parametrize("rule", ["mean", "krum(f=1)"])
@on_ranks(5)
def test_training_with_an_attacker(rank, rule):
    """One of five ranks sends its gradient multiplied by -10."""
    model = sharded()
    with inject(tamper=(lambda gradient: gradient.mul_(-10)) if rank == 3 else None):
        robust = byzccl.robustify(model, rule)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3, foreach=False)
    losses = []
    for step in range(10):
        x = torch.randn(64, WIDTH, generator=torch.Generator().manual_seed(100 * step + rank))
        loss = (model(x) - x[:, :3]).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    if rule != "mean":
        assert robust.excluded[3] == 3 * 10
    assert (losses[-1] / losses[0] < 0.6) == (rule != "mean"), losses


@on_ranks(3)
def test_a_tamper_that_raises_keeps_nobody_waiting(rank):
    def fail(gradient: torch.Tensor) -> None:
        raise KeyError("mine")

    model = sharded()
    with inject(tamper=fail if rank == 1 else None):
        byzccl.robustify(model, "median")
    if rank == 1:
        with pytest.raises(KeyError, match="mine"):
            once(model, rank, 0)
    else:
        once(model, rank, 0)


@on_ranks(4, lost={2})
def test_a_rank_that_dies_is_named_by_the_others(rank):
    model = fully_shard(net())
    robust = byzccl.robustify(model, "median", timeout=5)
    once(model, rank, 0)
    loss = model(batch(rank, 1)).square().mean()
    if rank == 2:
        os._exit(1)
    with pytest.raises(byzccl.TransportError, match="rank 2") as caught:
        loss.backward()
    assert caught.value.suspects == (2,) and robust.error is caught.value


@on_ranks(4, lost={2})
def test_against_attackers_a_rank_that_dies_between_two_gathers_is_named(rank):
    model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(5)))
    for part in (*model, model):
        fully_shard(part)
    byzccl.robustify(model, against="attackers", timeout=5)

    def after_gather(_):
        mark(f"gathered{rank}")
        if rank == 2:
            await_events(*(f"gathered{other}" for other in range(4)))
            os._exit(1)

    def before_forward(layer, _):
        layer.weight.register_hook(after_gather)

    model[4].register_forward_pre_hook(before_forward)
    with pytest.raises(byzccl.TransportError, match="rank 2"):
        model(torch.ones(2, 4)).square().mean().backward()


@pytest.mark.quick
@on_ranks(3)
def test_a_checkpoint_has_the_counts(rank):
    model = sharded()
    robust = byzccl.robustify(model, "krum(f=0)")
    once(model, rank, 0)
    state = robust.state_dict()
    other = byzccl.robustify(sharded(), "krum(f=0)")
    other.load_state_dict(state)
    assert other.state_dict() == state and other.excluded == robust.excluded
    with pytest.raises(byzccl.InvalidArgument, match="2 ranks"):
        other.load_state_dict({**state, "excluded": [0, 0]})


@on_ranks(2)
def test_refusals():
    refuse = partial(pytest.raises, byzccl.InvalidArgument)
    with refuse(match="nothing in the model has parameters under fully_shard"):
        byzccl.fsdp.robustify(net())
    with refuse(match="needs a DistributedDataParallel"):
        byzccl.robustify(net())
    model = sharded()
    with refuse(match="krum needs n >= 2 f [+] 3, got n = 2, f = 1"):
        byzccl.robustify(model, "krum(f=1)")
    with refuse(match="needs its previous output"):
        byzccl.robustify(model, "centered_clipping(tau=1)")
    robust = byzccl.robustify(model, "mean")
    with refuse(match="reduced by something else already"):
        byzccl.robustify(model, "mean")
    with refuse(match="krum needs"):
        robust.rule = "krum(f=1)"
    assert robust.rule == "mean"


@pytest.mark.parametrize("whole", [True, False])
@pytest.mark.usefixtures("warm_compiler")
@on_ranks(3, limit=120)
def test_compiled(rank, whole):
    """Compiles the whole model, or each layer as is usual for large models."""
    model = net()
    if not whole:
        for layer in model:
            layer.compile(backend="aot_eager")
    model = sharded(model)
    if whole:
        model = torch.compile(model, backend="aot_eager")
    byzccl.robustify(model, "krum(f=0)", timeout=60)
    eager = sharded()
    byzccl.robustify(eager, "krum(f=0)", timeout=60)
    torch.testing.assert_close(train(model, rank, 2), train(eager, rank, 2))


@on_ranks(2)
def test_a_model_with_nan_from_a_failed_reduction_is_not_saved(rank):
    model = sharded()
    robust = byzccl.robustify(model, "mean")
    checkpoints.guard(model, robust)  # robustify does this on a CUDA device
    once(model, rank, 0)
    keys = model.state_dict().keys()

    # On a CUDA device, a failure after the launch appears when the report is read.
    failed = Mock(**{"report.side_effect": byzccl.TransportError("rank 1 is lost")})
    robust._selections._pending[""] = failed
    assert model.state_dict().keys() == keys  # The optimizer has skipped the step.
    if rank == 0:  # The check must not wait for the other rank.
        name, parameter = next(model.named_parameters())
        parameter.detach().to_local().fill_(float("nan"))
        for _ in range(2):
            with pytest.raises(byzccl.Error, match=f"{name} contains NaN.*rank 1 is lost"):
                model.state_dict()
