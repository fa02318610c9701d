# SPDX-License-Identifier: MIT
"""CUDA graphs of whole training steps under DDP and FSDP2."""

import os

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel

import byzccl
from gpu import NEEDS_NCCL, on_gpus, sized
from shards import batch, net, sharded

pytestmark = NEEDS_NCCL

WARM_UP = 11
"""PyTorch requires this many steps of DDP before a capture."""
STEPS = WARM_UP + sized(20, 6)


def train(rank, model, captures, rule, options):
    """Returns the parameters, counts and suspects. Rank 2 turns faulty after the warm-up."""
    robust = byzccl.robustify(model, rule, planned=True, timeout=30, **options)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
    x, factor = batch(0, 0).cuda(), torch.full((), 1 + rank / 10, device="cuda")

    def step():
        optimizer.zero_grad()
        (model(x).square().mean() * factor).backward()
        optimizer.step()

    for _ in range(WARM_UP):
        step()
    graph = torch.cuda.CUDAGraph()
    if captures:
        with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
            step()
    factor.mul_(1000 if rank == 2 else 1)
    for number in range(WARM_UP, STEPS):
        x.copy_(batch(0, number))
        (graph.replay if captures else step)()
    counts = robust.state_dict()["steps"], robust.excluded, robust.report().step
    assert robust.error is None
    graph.reset()
    local = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]
    suspects = [record.rank for record in robust.suspects()]
    robust.watch.close()
    return local, counts, suspects


@pytest.mark.parametrize(
    ("kind", "rule", "options"),
    [
        ("DDP", "guarded_mean(f=1)", {"momentum": 0.5}),
        ("DDP", "centered_clipping(tau=0.1)", {}),
        ("FSDP", "guarded_mean(f=1)", {}),
    ],
)
def test_replays_equal_ordinary_steps(kind, rule, options):
    def body(rank):
        os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
        group = dist.new_group(backend="nccl")

        def model():
            if kind == "DDP":
                return DistributedDataParallel(net().cuda(), process_group=group)
            return sharded(mesh=DeviceMesh.from_group(group, "cuda"))

        with torch.cuda.stream(torch.cuda.Stream()):
            ordinary = train(rank, model(), False, rule, options)
            replayed = train(rank, model(), True, rule, options)
            torch.testing.assert_close(replayed, ordinary)
        if rule.startswith("guarded_mean"):
            assert replayed[2] == [2]

    on_gpus(3, body)
