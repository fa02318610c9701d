# SPDX-License-Identifier: MIT
"""Tests byzccl.robustify on models under fully_shard, across real processes."""

import os
from functools import partial
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import byzccl
from byzccl._training import checkpoints
from byzccl.attack import inject
from ranks import run
from shard_modes import MODES, compare
from shards import batch, gradients, net, once, sharded, shards, train

SECONDS = 20.0


def test_with_mean_a_step_equals_fsdps_own():
    def body(rank):
        for name in MODES:
            compare(name, rank)

    run(4, body, limit=120)


def local_gradients(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Returns the ranks' unreduced gradients [n, d] for each parameter group."""
    stacks = {}
    for name, layers in {"0": [0], "2": [2], "": [3]}.items():
        local = torch.cat([p.grad.flatten() for i in layers for p in model[i].parameters()])
        gathered = [torch.empty_like(local) for _ in range(dist.get_world_size())]
        dist.all_gather(gathered, local)
        stacks[name] = torch.stack(gathered)
    return stacks


def test_each_parameter_group_is_a_vote_of_each_rank():
    rule = "krum(f=1)"

    def body(rank):
        alone = net()
        once(alone, rank, 0)
        stacks = local_gradients(alone)
        model = sharded()
        robust = byzccl.robustify(model, rule, timeout=SECONDS)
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
        return robust.state_dict()

    states = run(5, body)
    assert all(state == states[0] for state in states) and states[0]["steps"] == 3


def test_what_takes_the_place_of_a_sum_is_as_large():
    def body(rank):
        made = []
        for factor in (None, 1.0, 4.0, 8.0):
            model = fully_shard(net())
            if factor is not None:
                model.set_gradient_divide_factor(factor)
            byzccl.robustify(model, "median", timeout=SECONDS)
            once(model, rank, 0)
            made.append(gradients(model))
        mean, total, same, half = made
        torch.testing.assert_close(total, 4 * mean)
        torch.testing.assert_close(same, mean)
        torch.testing.assert_close(half, mean / 2)

    run(4, body)


@pytest.mark.parametrize("rule", ["mean", "krum(f=1)"])
def test_training_with_an_attacker(rule):
    """One of five ranks sends its gradient multiplied by -10."""

    def body(rank):
        model = sharded()
        with inject(tamper=(lambda gradient: gradient.mul_(-10)) if rank == 3 else None):
            robust = byzccl.robustify(model, rule, timeout=SECONDS)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.2, foreach=False)
        losses = []
        for step in range(25):
            x = batch(rank, step)
            loss = (model(x) - x[:, :3]).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
        if rule != "mean":
            assert robust.excluded[3] == 3 * 25
        return losses[-1] / losses[0]

    ratios = run(5, body)
    assert all((ratio < 0.6) == (rule != "mean") for ratio in ratios), ratios


def test_errors_leave_backward_at_its_end_and_the_next_step_begins_cleanly():
    def body(rank):
        model = sharded()
        robust = byzccl.robustify(model, "median", timeout=SECONDS)
        if rank == 1:
            robust.rule = "mean"
        with pytest.raises(byzccl.MismatchError, match="rule: median from ranks 0, 2; mean from"):
            once(model, rank, 0)
        assert isinstance(robust.error, byzccl.MismatchError)
        robust.rule = byzccl.Mean()
        model.zero_grad()
        once(model, rank, 0)
        assert robust.error is None
        plain = sharded()
        once(plain, rank, 0)
        torch.testing.assert_close(shards(model), shards(plain))

    run(3, body)


def test_a_tamper_that_raises_keeps_nobody_waiting():
    def body(rank):
        def fail(gradient: torch.Tensor) -> None:
            raise KeyError("mine")

        model = sharded()
        with inject(tamper=fail if rank == 1 else None):
            byzccl.robustify(model, "median", timeout=SECONDS)
        if rank == 1:
            with pytest.raises(KeyError, match="mine"):
                once(model, rank, 0)
        else:
            once(model, rank, 0)

    run(3, body)


def test_a_rank_that_dies_is_named_by_the_others():
    def body(rank):
        model = fully_shard(net())
        robust = byzccl.robustify(model, "median", timeout=5)
        once(model, rank, 0)
        loss = model(batch(rank, 1)).square().mean()
        if rank == 2:
            os._exit(1)
        with pytest.raises(byzccl.TransportError, match="rank 2") as caught:
            loss.backward()
        assert caught.value.suspects == (2,) and robust.error is caught.value

    run(4, body, lost={2})


def test_a_checkpoint_has_the_counts():
    def body(rank):
        model = sharded()
        robust = byzccl.robustify(model, "krum(f=0)", timeout=SECONDS)
        once(model, rank, 0)
        state = robust.state_dict()
        other = byzccl.robustify(sharded(), "krum(f=0)", timeout=SECONDS)
        other.load_state_dict(state)
        assert other.state_dict() == state and other.excluded == robust.excluded
        with pytest.raises(byzccl.InvalidArgument, match="2 ranks"):
            other.load_state_dict({**state, "excluded": [0, 0]})

    run(3, body)


def test_refusals():
    def body(rank):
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
        with refuse(match="robust_buffers is for DDP"):
            byzccl.robustify(model, "mean", robust_buffers=True)
        with refuse(match="compress is for DDP"):
            byzccl.robustify(model, "mean", compress="bf16")
        robust = byzccl.robustify(model, "mean")
        with refuse(match="reduced by something else already"):
            byzccl.robustify(model, "mean")
        with refuse(match="krum needs"):
            robust.rule = "krum(f=1)"
        assert robust.rule == "mean"

    run(2, body)


@pytest.mark.parametrize("whole", [True, False])
def test_compiled(whole):
    """Compiles the whole model, or each layer as is usual for large models."""

    def body(rank):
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

    run(3, body, limit=120)


@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
def test_integrity_changes_no_bits(algorithm):
    def body(rank):
        steps = []
        for integrity in ("none", "checked", "audited"):
            model = sharded()
            byzccl.robustify(
                model, "mda(f=1)", algorithm=algorithm, timeout=SECONDS, integrity=integrity
            )
            steps.append([[s.tolist() for s in shards] for shards in train(model, rank, 3)])
        return steps[0] == steps[1] == steps[2]

    assert all(run(3, body, limit=60))


def test_a_rank_that_alters_results_is_named():
    """The gradient is so small that the last rank owns all of it."""

    def body(rank):
        model = sharded()
        with inject(deceit="tamper" if rank == 2 else "none"):
            robust = byzccl.robustify(model, "mda(f=1)", timeout=SECONDS, integrity="checked")
        with pytest.raises(byzccl.TransportError, match="alters messages") as caught:
            once(model, rank, 0)
        assert robust.error is caught.value
        return caught.value.suspects

    results = run(3, body, limit=60)
    assert 2 in results[0] and results == [results[0]] * 3


def test_a_model_with_nan_from_a_failed_reduction_is_not_saved():
    def body(rank):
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

    run(2, body)
