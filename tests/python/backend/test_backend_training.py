# SPDX-License-Identifier: MIT
"""Trains models over process groups of the backend "byzccl", without robustify()."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import on_ranks

N = 3


def group_of(rule: str) -> dist.ProcessGroup:
    return dist.new_group(backend="byzccl", pg_options=byzccl.Options(rule))


def over_ddp(rule: str | None, model: torch.nn.Module) -> torch.nn.Module:
    group = None if rule is None else group_of(rule)
    return DistributedDataParallel(model, process_group=group, bucket_cap_mb=0.001)


def over_fsdp(rule: str | None, model: torch.nn.Module) -> torch.nn.Module:
    """Applies the rule to the reduce-scatter of sharded gradients."""
    mesh = init_device_mesh(
        "cpu",
        (N,),
        mesh_dim_names=("dp_shard",),
        backend_override={} if rule is None else {"dp_shard": ("byzccl", byzccl.Options(rule))},
    )
    return fully_shard(model, mesh=mesh)


def over_hsdp(rule: str | None, model: torch.nn.Module) -> torch.nn.Module:
    """Applies the rule to the all-reduce among replicas."""
    options = {} if rule is None else {"dp_replicate": ("byzccl", byzccl.Options(rule))}
    mesh = init_device_mesh(
        "cpu", (N, 1), mesh_dim_names=("dp_replicate", "dp_shard"), backend_override=options
    )
    return fully_shard(model, mesh=mesh)


def gradients(wrap, rule: str | None, rank: int, bad: int = -1) -> list[torch.Tensor]:
    """Returns the gradients of the second step."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.ReLU(), torch.nn.Linear(32, 4))
    wrapped = wrap(rule, model)
    optimizer = torch.optim.SGD(wrapped.parameters(), lr=0.1)
    generator = torch.Generator().manual_seed(rank)
    for _ in range(2):
        optimizer.step()
        optimizer.zero_grad()
        x = torch.randn(16, 8, generator=generator)
        wrapped(x * torch.inf if rank == bad else x).square().mean().backward()
    found = [parameter.grad for parameter in wrapped.parameters()]
    return [getattr(grad, "full_tensor", lambda grad=grad: grad)() for grad in found]


@pytest.mark.quick("over_ddp", "over_fsdp")
@pytest.mark.parametrize("wrap", [over_ddp, over_fsdp, over_hsdp])
@on_ranks(N, limit=60)
def test_gradients_are_those_of_the_rule(rank, wrap):
    plain = gradients(wrap, None, rank)
    for found, wanted in zip(gradients(wrap, "mean", rank), plain, strict=True):
        torch.testing.assert_close(found, wanted)
    assert not any(grad.isfinite().all() for grad in gradients(wrap, None, rank, bad=1))
    robust = gradients(wrap, "median(f=1)", rank, bad=1)
    assert all(grad.isfinite().all() for grad in robust)
    return robust
