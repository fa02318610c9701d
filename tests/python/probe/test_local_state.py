# SPDX-License-Identifier: MIT
"""State that is each rank's own blames no rank, and a probe leaves no hook behind."""

from functools import partial

import pytest
import torch
from probed import BAD, N, batch, corrupt, mlp, only, outcomes, slightly, train
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import on_ranks

pytestmark = pytest.mark.nightly


def probing(net):
    ddp = DistributedDataParallel(net, broadcast_buffers=False)
    return ddp, partial(byzccl.robustify(ddp).probe, ddp, batch(0))


@on_ranks(N, limit=150)
def test_the_data_of_a_function_excuse_a_rank_only_if_they_differ(rank):
    robust = byzccl.robustify(ddp := DistributedDataParallel(mlp()))
    mask = torch.arange(16) < (8 if rank == BAD else 16)

    def masked(x):
        return x * mask

    def probe(function):
        return robust.probe(lambda given: ddp(given[0](given[1])), (function, batch(0)))

    for function in (
        lambda x: masked(x),
        lambda x, m=mask: x * m,
        partial(torch.mul, mask),
        mask.mul,
    ):
        assert outcomes(verdicts := probe(function)) == only("inconclusive")
        assert "holds data of its own" in verdicts[BAD].reason
    mask.fill_(True)
    corrupt(ddp.module[2], slightly)
    assert outcomes(probe(masked)) == only("device")


@pytest.mark.parametrize("has_statistic", [True, False])
@on_ranks(N, limit=150)
def test_a_sampled_attribute_blames_no_rank(rank, has_statistic):
    net = mlp()
    net[0].register_forward_hook(lambda module, args, y: y * (torch.arange(48) < net.width))
    net.width, net.last_norm = 12, rank * has_statistic
    _, probe = probing(net)
    assert outcomes(probe()) == only("healthy")
    net.width = 24 if rank == BAD else 48
    assert outcomes(verdicts := probe()) == only("inconclusive")
    assert "attributes of its modules vary" in verdicts[BAD].reason
    net.width = 48
    corrupt(net[2], slightly)
    assert outcomes(probe()) == only("device")


@on_ranks(N, limit=150)
def test_only_a_constant_buffer_is_blamed_for_a_lone_value(rank):
    net = mlp()
    net[0].register_buffer("scale", torch.tensor(1.0 + rank))
    net[0].register_buffer("zero_point", torch.tensor(0))
    net[2].register_buffer("maximum", torch.tensor(0))
    net[5].register_buffer("constant", torch.tensor(0))
    _, probe = probing(net)
    net[0].scale.fill_(rank)
    net[0].zero_point.fill_(rank == BAD)
    assert outcomes(probe()) == only("healthy")
    net[2].maximum.fill_(1 + (rank == BAD))
    assert outcomes(probe()) == only("healthy")
    net[5].constant.fill_(rank == BAD)
    assert outcomes(probe()) == only("software")


@on_ranks(N, limit=150)
def test_tuned_kernels_blame_no_device_although_a_layer_has_no_majority(rank):
    """One rank's rounding flips a gate in every pass, like some ReLUs of a large model."""
    net = mlp()
    net[0].register_forward_pre_hook(lambda module, args: args[0] * (1 + 1e-6 * (rank == BAD)))
    corrupt(net[0], lambda gradient: gradient * (torch.arange(48) > 0))
    net[5].register_forward_pre_hook(lambda module, args: args[0] * (1 + 3e-7 * (rank % 2)))
    _, probe = probing(net)
    assert outcomes(verdicts := probe()) == only("inconclusive")
    assert "the rounding of other kernels" in verdicts[BAD].reason


@on_ranks(N, limit=150)
def test_hooks_that_a_pass_adds_or_removes_are_restored():
    net, calls = mlp(), []

    def install(module, args):
        once.remove()
        calls.append("install")
        net[0].register_forward_hook(lambda *_: calls.append("forward"))
        net[0].weight.register_hook(lambda _: calls.append("backward"))

    once = net.register_forward_pre_hook(install)
    net.register_forward_pre_hook(lambda *_: calls.append("second"))
    ddp, probe = probing(net)
    assert outcomes(probe()) == only("healthy")
    calls.clear()
    train(ddp, 1)
    assert calls == ["install", "second", "forward", "backward"]
