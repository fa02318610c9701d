# SPDX-License-Identifier: MIT
"""Ranks that train alone and average their parameters, under torch and Accelerate."""

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.local_sgd import LocalSGD
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

import byzccl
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
