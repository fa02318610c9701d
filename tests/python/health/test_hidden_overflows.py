# SPDX-License-Identifier: MIT
"""A GradScaler learns of the overflows that the recipe against faults has excluded."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import on_ranks

N = 4
FIRST_SCALE = 2.0**16


def train(rank, kind, overflows, is_robust=True, has_scaler=True):
    """Returns the last scale, and the number of steps that have left the weights unchanged."""
    torch.manual_seed(0)
    model = nn.Linear(8, 8)
    if kind == "DDP":
        model = DistributedDataParallel(model)
    else:
        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    robust = byzccl.robustify(model) if is_robust else None
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01 if has_scaler else 0.01 / FIRST_SCALE)
    scaler = torch.amp.GradScaler("cpu", FIRST_SCALE, enabled=has_scaler)
    generator, skipped = torch.Generator().manual_seed(rank), []
    for step in range(40):
        before = [each.detach().clone() for each in model.parameters()]
        loss = model(torch.randn(16, 8, generator=generator)).square().mean()
        loss = loss * (1 if has_scaler else FIRST_SCALE)
        optimizer.zero_grad()
        scaler.scale(loss * torch.inf if overflows(step, scaler.get_scale()) else loss).backward()
        scaler.step(optimizer)
        scaler.update()
        if all(map(torch.equal, before, model.parameters())):
            skipped.append(step)
    if robust:
        robust.watch.close()
    return scaler.get_scale(), len(skipped)


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@on_ranks(N)
def test_rare_samples_lower_the_scale_as_they_do_without_byzccl(rank, kind):
    def overflows(step, scale):
        return step % 4 == 3 and step // 4 % N == rank and scale > 2.0**10

    assert train(rank, kind, overflows) == train(rank, kind, overflows, False) == (2.0**10, 6)


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@on_ranks(N)
def test_a_faulty_rank_costs_only_two_updates(rank, kind):
    assert train(rank, kind, lambda step, _: rank == 1 and step > 3) == (FIRST_SCALE / 4, 2)


@on_ranks(8)
def test_two_faulty_ranks_cost_no_more(rank):
    assert train(rank, "DDP", lambda step, _: rank in (1, 5) and step > 3) == (FIRST_SCALE / 4, 2)


@on_ranks(N)
def test_large_gradients_without_a_scaler_lose_no_update(rank):
    assert train(rank, "DDP", lambda step, _: step == 4 + rank, has_scaler=False) == (1, 0)
