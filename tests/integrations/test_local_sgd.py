# SPDX-License-Identifier: MIT
"""Ranks that train alone and average their parameters, under torch and Accelerate."""

from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.local_sgd import LocalSGD
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import DefectiveCollectives
from byzccl.integrations.accelerate import RobustLocalSGD, robustify
from byzccl.integrations.local_sgd import RobustModelAverager
from torchrun import N, torchrun

BAD = 1
# All but the first measure from zero, which would shrink the parameters.
GUARDS = [
    {"against": "faults"},
    *({"rule": rule} for rule in ("clipped_mean(f=1)", "cge(f=1)", "clip(tau=1)+mean")),
]


def linear():
    torch.manual_seed(0)
    net = torch.nn.Linear(8, 1)
    torch.nn.init.constant_(net.weight, 9.5)
    return net


def train(model, step, is_bad):
    """The right weights are 10."""
    torch.manual_seed(dist.get_rank())
    for _ in range(24):
        x = torch.randn(256, 8)
        model.zero_grad()
        (model(x) - 10 * x.sum(1, keepdim=True)).square().mean().backward()
        if is_bad:
            model.module.weight.grad.normal_(0, 1000)
        step()


def with_torch(guard, is_bad=False):
    model = DistributedDataParallel(linear())
    byzccl.robustify(model)
    averager = RobustModelAverager(model, 2, 1, **guard) if guard else PeriodicModelAverager(2, 1)
    optimizer = PostLocalSGDOptimizer(torch.optim.SGD(model.parameters(), lr=0.2), averager)
    with model.no_sync():
        train(model, optimizer.step, is_bad)
    return model.module.weight.detach(), guard and averager.robust


def with_accelerate(guard, is_bad=False):
    accelerator, net = Accelerator(cpu=True), linear()
    model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), lr=0.2))
    robustify(accelerator, model)
    with (RobustLocalSGD if guard else LocalSGD)(accelerator, model, 2, **guard or {}) as local:
        train(model, lambda: optimizer.step() or local.step(), is_bad)
    return net.weight.detach(), guard and local.robust


@pytest.mark.parametrize("run", [with_torch, with_accelerate])
def test_an_averager_equals_the_plain_one_and_stops_a_bad_rank(run, caplog):
    def body(rank):
        dist.init_process_group("gloo")
        plain, _ = run(None)
        assert caplog.text.count("RobustLocalSGD") == 1
        torch.testing.assert_close(run({"rule": "mean"})[0], plain)
        for guard in GUARDS:
            weights, robust = run(guard, is_bad=rank == BAD)
            assert (weights - 10).abs().max() < 0.4, guard
            if "against" in guard:
                assert [record.rank for record in robust.suspects()] == [BAD]
        assert caplog.text.count("RobustLocalSGD") == 1
        return weights.tolist()

    first, *others = torchrun(body)
    assert others == [first] * (N - 1)


def test_a_parameter_that_is_frozen_during_the_average_is_averaged_too():
    def body(rank):
        accelerator, net = Accelerator(cpu=True), linear()
        with RobustLocalSGD(accelerator, accelerator.prepare(net), 1, rule="mean") as local:
            torch.nn.init.constant_(net.bias, rank).requires_grad_(False)
            local.step()
            return net.bias.item()

    assert torchrun(body) == [pytest.approx((N - 1) / 2)] * N


def test_an_average_that_fails_after_its_launch_leaves_the_parameters():
    def body(rank):
        dist.init_process_group("gloo")
        net = linear()
        net(torch.ones(8)).backward()
        torch.nn.init.constant_(net.bias, rank)
        averager = RobustModelAverager(net, 1, rule="mean")
        # On a GPU, such a failure appears when the report is read.
        averager.robust.reports = Mock(side_effect=byzccl.TransportError("rank 1 is lost"))
        with pytest.raises(byzccl.TransportError):
            averager.average_parameters(net.parameters())
        return net.bias.item()

    assert torchrun(body) == list(range(N))


@pytest.mark.parametrize("guard", [GUARDS[0], GUARDS[1] | {"algorithm": "sketched"}], ids=str)
def test_each_rank_keeps_its_own_parameters_instead_of_a_wrong_average(guard):
    def body(rank):
        dist.init_process_group("gloo")
        net = linear()
        net(torch.ones(8)).backward()
        torch.nn.init.constant_(net.bias, rank)
        with DefectiveCollectives(rank == BAD, "byzccl", kind="nan_in_result", min_elements=1):
            averager = RobustModelAverager(net, 1, **guard)
            averager.average_parameters(net.parameters())
        assert averager.robust.metrics()["byzccl/wrong_sums"] == 1
        assert (net.weight == 9.5).all()
        return net.bias.item()

    assert torchrun(body) == list(range(N))
