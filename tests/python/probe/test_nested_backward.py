# SPDX-License-Identifier: MIT
"""Probes of a model whose autograd Function computes the gradients of parameters itself."""

import pytest
import torch
from probed import N, batch, bits, corrupt, mlp, only, outcomes, slightly, train
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import on_ranks

pytestmark = pytest.mark.nightly


class Recompute(torch.autograd.Function):
    @staticmethod
    def forward(ctx, block, x, *parameters):
        ctx.block, ctx.x = block, x.detach()
        return block.inner(x)

    @staticmethod
    def backward(ctx, gradient):
        x, parameters = ctx.x.detach().requires_grad_(), list(ctx.block.parameters())
        with torch.enable_grad():
            output = ctx.block.inner(x)
        if ctx.block.way == "backward":
            output.backward(gradient)
            return None, x.grad
        of_x, *gradients = torch.autograd.grad(output, [x, *parameters], gradient)
        if ctx.block.way == "return":
            return None, of_x, *gradients
        for parameter, new in zip(parameters, gradients, strict=True):
            new = new + 0.01 * parameter.detach()
            parameter.grad = new if parameter.grad is None else parameter.grad.add_(new)
        return None, of_x


class Block(nn.Module):
    def __init__(self, way):
        super().__init__()
        self.way, self.inner = way, nn.Sequential(nn.Linear(4, 4), nn.Tanh())

    def forward(self, x):
        return x + Recompute.apply(self, x, *(self.parameters() if self.way == "return" else ()))


@pytest.mark.parametrize("way", ["backward", "return", "assign"])
@on_ranks(N, limit=150)
def test_probes_keep_the_bits_under_fsdp(way):
    def training(every):
        net = nn.Sequential(mlp(), Block(way))
        for module in (net[1], net):
            fully_shard(module, mesh=init_device_mesh("cpu", (N,)))
        robust = byzccl.robustify(net, "mean", probe_every=every, on_fault="warn")
        if every:  # Nothing has been gathered yet.
            assert outcomes(robust.probe(net, batch(0))) == only("healthy")
        for step in range(4):
            net.set_requires_gradient_sync(step % 2 == 1)
            net(batch(step)).square().mean().backward()
            if every and step == 2:  # The gathered parameters hold a part of the gradient.
                with corrupt(net[1].inner, slightly):
                    assert outcomes(robust.probe()) == only("device")
        return bits(net)[0]

    assert training(1) == training(0)


@pytest.mark.parametrize("static_graph", [False, True])
@on_ranks(N, limit=150)
def test_probes_run_nothing_that_follows_an_accumulation_under_ddp(static_graph):
    def training(every):
        net, accumulated = nn.Sequential(mlp(), Block("backward")), []
        net[1].inner[0].bias.register_post_accumulate_grad_hook(accumulated.append)
        ddp = DistributedDataParallel(net, static_graph=static_graph)
        robust = byzccl.robustify(ddp, "mean", probe_every=every)
        if every:
            first = "inconclusive" if static_graph else "healthy"
            assert outcomes(robust.probe(ddp, batch(0))) == [first] * N
        train(ddp, 3)
        if every:
            assert outcomes(robust.probe()) == only("healthy")
        loss = ddp(batch(3)).square().mean()
        if every:
            assert "DDP is waiting for gradients" in robust.probe()[0].reason
        loss.backward()
        return bits(net)[0], len(accumulated)

    assert training(1) == training(0)
