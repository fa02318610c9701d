# SPDX-License-Identifier: MIT
"""Probes under FSDP2, HSDP and tensor parallelism."""

import logging

import pytest
import torch
import torch.distributed as dist
from probed import (
    BAD,
    batch,
    bits,
    corrupt,
    logged,
    on_all,
    only,
    outcomes,
    seed_all,
    slightly,
    train,
)
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.parallel.ddp import _pre_dp_module_transform
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import byzccl
from ranks import on_ranks

pytestmark = pytest.mark.nightly

RANKS = {"FSDP2": 4, "HSDP": 6, "FSDP2+TP": 6, "DDP+TP": 6}


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(16), nn.Linear(16, 48), nn.Linear(48, 16)

    def forward(self, x):
        return x + self.down(self.up(self.norm(x)).tanh())


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(16, 16), nn.Linear(16, 4)
        self.blocks = nn.ModuleList([Block(), Block()])

    def forward(self, x):
        x = self.blocks[0](self.first(x))
        return self.last(checkpoint(self.blocks[1], x, use_reentrant=False))


def build(kind, policy=None, **options):
    """Returns the plain module, the model, its Robust, and the loss of a step."""
    torch.manual_seed(0)
    model = net = Net()
    n, replica = dist.get_world_size(), dist.get_rank()
    mesh = init_device_mesh("cpu", (n,) if n == 4 else (3, 2), mesh_dim_names=("a", "b")[: n // 3])
    if "TP" in kind:
        for block in net.blocks:
            parallelize_module(
                block, mesh["b"], {"up": ColwiseParallel(), "down": RowwiseParallel()}
            )
        mesh, replica = mesh["a"], replica // 2
    if "DDP" in kind:
        _pre_dp_module_transform(net)
        model = DistributedDataParallel(net, device_mesh=mesh)
    else:
        for module in (*net.blocks, net):
            fully_shard(module, mesh=mesh, mp_policy=policy or MixedPrecisionPolicy())

    def loss(step):
        generator = torch.Generator().manual_seed(100 * step + replica)
        return model(torch.randn(8 + replica, 16, generator=generator)).float().square().mean()

    return net, model, byzccl.robustify(model, **options), loss


@pytest.mark.parametrize("kind", RANKS)
def test_a_device_is_named_and_its_replica_no_longer_counts(kind):
    def body(rank):
        net, model, robust, loss = build(kind, probe_every=2, on_fault="warn")
        optimizer = torch.optim.SGD(getattr(model, "_module_parameters", model.parameters()), 0.1)
        with logged() as said:
            train(model, 3, loss, optimizer)
            assert outcomes(robust.probe()) == ["healthy"] * RANKS[kind]
            with net.blocks[1].down.register_forward_hook(lambda *_: 1 / 0 if rank == 1 else None):
                assert "failed on rank 1: ZeroDivisionError" in robust.probe()[0].reason
            with corrupt(net.blocks[0].norm, lambda gradient: 1 / 0, rank=1):
                assert "failed on rank 1: ZeroDivisionError" in robust.probe()[0].reason
            corrupt(net.blocks[0].up, slightly, rank=3)
            train(model, 3, loss, optimizer)
        blamed = [(v.rank, v.parameter) for v in robust.probe() if v.outcome == "device"]
        return said, blamed, [record.ignored for record in robust.watch.ranks()]

    (failed, named), blamed, ignored = on_all(body, RANKS[kind])
    assert "a check of all ranks proves nothing" in failed
    assert "] step 4: rank 3 " in named and "is excluded from now on" in named
    assert blamed in ([(3, "blocks.0.up.weight")], [(3, "blocks.0.up.bias")])
    assert ignored == ([False, False, False, True] if kind == "FSDP2" else [False, True, False])


@pytest.mark.parametrize("kind", ["FSDP2", "HSDP"])
def test_probes_keep_the_bits_with_accumulation_and_mixed_precision(kind):
    def training(every):
        policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
        net, _model, robust, loss = build(kind, policy, probe_every=every)
        optimizer = torch.optim.AdamW(net.parameters())
        seed_all(dist.get_rank())
        for step in range(3):
            optimizer.zero_grad()
            for is_last in (False, True):
                net.set_requires_gradient_sync(is_last)
                net.set_reshard_after_backward(is_last)
                pending = loss(2 * step + is_last)
                if every and step == 1:
                    assert set(outcomes(robust.probe())) == {"healthy"}
                pending.backward()
            optimizer.step()
            with torch.no_grad():
                loss(9)
            net.reshard()
        return bits(net), str(
            robust.state_dict()
            | dict.fromkeys(("last_clean_step", "last_clean_time", "last_clean_optimizer_step"))
        )

    def body(rank):
        with logged(logging.INFO) as said:
            assert training(1) == training(0)
        return len(said)

    assert on_all(body, RANKS[kind]) == 4


@on_ranks(6, limit=150)
def test_replicas_whose_shards_differ_are_software(rank):
    net, model, robust, _ = build("HSDP", enforce=False)  # No repair.
    model(batch(0)).sum().backward()
    if rank == 3:
        net.first.weight.to_local().data.add_(1e-3)
    verdicts = robust.probe()
    assert outcomes(verdicts) == ["healthy"] * 2 + ["software"] * 2 + ["healthy"] * 2
    assert "first.weight" in verdicts[2].reason


def test_tensor_parallelism_is_probed_if_the_rule_only_reports():
    def body(rank):
        net, model, robust, loss = build("DDP+TP", probe_every=1, enforce=False)
        corrupt(net.blocks[0].up, slightly, rank=3)
        with logged() as said:
            train(model, 2, loss, torch.optim.SGD(model._module_parameters, 0.1))
        verdicts = [record.verdict for record in robust.watch.ranks()]
        assert verdicts == ["", "device" if rank % 2 else "", ""]
        return said

    (warning,) = on_all(body, 6)
    assert "] step 1: rank 3 " in warning


def test_a_forward_method_of_another_name_needs_a_function():
    def body(rank):
        net, _model, robust, _ = build("FSDP2", probe_every=1)
        net.step = net.forward.__func__.__get__(net)
        torch.distributed.fsdp.register_fsdp_forward_method(net, "step")
        corrupt(net.blocks[0].up, slightly)
        with logged() as said:
            train(net, 3, lambda step: net.step(batch(step)).mean())
        return said, outcomes(robust.probe(net.step, batch(0)))

    (warning,), found = on_all(body)
    assert "does not call the model's forward()" in warning and found == only("device", BAD)
