# SPDX-License-Identifier: MIT
"""A training step through each API of byzccl, compared with torch's own."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.harness.ranks import on_ranks, own_normal
from benchmarks.harness.results import Row
from benchmarks.harness.training import WIDTH, Workload, loss_of
from benchmarks.harness.turns import compare, take_turns


class _Small(nn.Module):
    """A model with many small parameters that all receive the same gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.all = nn.ParameterList(torch.zeros(256) for _ in range(1000))

    def forward(self, x: Tensor) -> Tensor:
        return torch.stack(list(self.all)).sum(0) + x[:, :256]


def _models(make: Callable[[], nn.Module]) -> dict[str, nn.Module]:
    def ddp(**options: Any) -> nn.Module:
        return DistributedDataParallel(make(), gradient_as_bucket_view=True, **options)

    def hooked(hook: Callable[..., Any], state: object = None, **options: Any) -> nn.Module:
        model = ddp(**options)
        model.register_comm_hook(state, hook)
        return model

    def fsdp() -> nn.Module:
        model, mesh = make(), init_device_mesh("cpu", (dist.get_world_size(),))
        for layer in model if isinstance(model, nn.Sequential) else ():
            fully_shard(layer, mesh=mesh)
        return fully_shard(model, mesh=mesh)

    def robust(model: nn.Module, rule: str, **options: Any) -> nn.Module:
        byzccl.robustify(model, rule, **options)
        return model

    backend = dist.new_group(backend="byzccl", pg_options=byzccl.Options("mean"))
    power = PowerSGDState(None, start_powerSGD_iter=2)
    return {
        "DDP": ddp(),
        "DDP, allreduce_hook": hooked(default_hooks.allreduce_hook),
        "DDP, bf16_compress_hook": hooked(default_hooks.bf16_compress_hook),
        # PowerSGD starts all-reduces in callbacks. With several buckets their order can differ
        # between ranks, and Gloo then hangs.
        "DDP, powerSGD_hook": hooked(powerSGD_hook, power, bucket_cap_mb=1024),
        "DDP, mean": robust(ddp(), "mean"),
        "DDP, guarded_mean(f=1)": robust(ddp(), "guarded_mean(f=1)"),
        "DDP, median": robust(ddp(), "median"),
        "DDP, mean, bf16": robust(ddp(), "mean", compress="bf16"),
        "DDP over the backend, mean": ddp(process_group=backend),
        "FSDP2": fsdp(),
        "FSDP2, mean": robust(fsdp(), "mean"),
        "FSDP2, guarded_mean(f=1)": robust(fsdp(), "guarded_mean(f=1)"),
    }


@on_ranks
def surfaces(model: str, turns: int, seconds: float) -> Iterable[Row]:
    models = _models(_Small if model == "small" else Workload(float(model.rstrip("MB"))).model)
    x = own_normal(16, WIDTH)

    def step(model: nn.Module) -> None:
        loss_of(model, x).backward()

    variants = {name: partial(step, model) for name, model in models.items()}
    take_turns(variants, turns=1)  # DDP rebuilds its buckets, and PowerSGD starts after two steps.
    return compare(take_turns(variants, turns, seconds), "DDP").values()
