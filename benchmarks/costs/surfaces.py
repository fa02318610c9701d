# SPDX-License-Identifier: MIT
"""Times a training step through each byzccl API, compared with torch's own, over Gloo.

    python -m benchmarks.costs.surfaces  # 4 and 8 processes, gradients of 1 and 25 MB
    python -m benchmarks.costs.surfaces --json FILE

The cases are interleaved in one run. A round takes as long as its slowest rank, and the result is
the median over rounds. The lower bounds are the same step without communication, and that step plus
one all-reduce of the gradient.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.step_cost.models import WIDTH, Pace, make_model
from benchmarks.step_cost.ranks import median_ratio, run, slowest, take_turns

PLAIN, ALONE, REDUCE = "DDP", "no communication", "one all-reduce of the gradient"
SMALL = "1,000 parameters of 256 elements"


class _Small(nn.Module):
    """A model with many small parameters that all receive the same gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.all = nn.ParameterList(torch.zeros(256) for _ in range(1000))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.stack(list(self.all)).sum(0) + x[:, :256]


def _model(size: float | str) -> nn.Module:
    torch.manual_seed(0)
    return _Small() if isinstance(size, str) else make_model(size, Pace())


def _ddp(size: float | str, **options: Any) -> DistributedDataParallel:
    return DistributedDataParallel(_model(size), gradient_as_bucket_view=True, **options)


def _sharded(size: float | str) -> nn.Module:
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    model = _model(size)
    for layer in () if isinstance(size, str) else model.children():
        fully_shard(layer, mesh=mesh)
    fully_shard(model, mesh=mesh)
    return model


def _models(size: float | str) -> dict[str, nn.Module]:
    """Returns one model per case, all with the same initial parameters."""
    models: dict[str, nn.Module] = {PLAIN: _ddp(size)}
    for name, state, hook in (
        ("DDP, allreduce_hook", None, default_hooks.allreduce_hook),
        ("DDP, bf16_compress_hook", None, default_hooks.bf16_compress_hook),
        ("DDP, powerSGD_hook", PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook),
    ):
        # PowerSGD starts all-reduces in callbacks. With several buckets their order can differ
        # between ranks, and Gloo then hangs.
        models[name] = _ddp(size, bucket_cap_mb=1024 if hook is powerSGD_hook else None)
        models[name].register_comm_hook(state, hook)  # type: ignore[operator]
    for rule in ("mean", "guarded_mean(f=1)", "median"):
        models[f"DDP, robustify {rule}"] = _ddp(size)
        byzccl.ddp.robustify(models[f"DDP, robustify {rule}"], rule)
    models["DDP, robustify mean, bf16"] = _ddp(size)
    byzccl.ddp.robustify(models["DDP, robustify mean, bf16"], "mean", compress="bf16")
    group = dist.new_group(backend="byzccl", pg_options=byzccl.Options("mean"))
    models["DDP over the backend, mean"] = _ddp(size, process_group=group)
    models["FSDP2"] = _sharded(size)
    for rule in ("mean", "guarded_mean(f=1)"):
        models[f"FSDP2, robustify {rule}"] = _sharded(size)
        byzccl.robustify(models[f"FSDP2, robustify {rule}"], rule)
    return models


def measure(n: int, size: float | str, turns: int, seconds: float) -> list[dict[str, Any]]:
    """Returns one figure per case."""

    def body(rank: int) -> dict[str, list[float]]:
        x = torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(rank))
        models = _models(size)
        alone = _model(size)
        gradient = torch.zeros(sum(parameter.numel() for parameter in alone.parameters()))

        def step(model: nn.Module) -> Callable[[], None]:
            return lambda: model(x).square().mean().backward()

        cases = {ALONE: step(alone), REDUCE: lambda: dist.all_reduce(gradient)}
        cases |= {name: step(model) for name, model in models.items()}
        for _ in range(2):  # DDP rebuilds its buckets after the first step.
            for case in cases.values():
                case()
        return take_turns(cases, turns, seconds)

    ranks = run(n, body)
    times = {name: slowest([rank[name] for rank in ranks]) for name in ranks[0]}
    floor = [a + b for a, b in zip(times[ALONE], times[REDUCE], strict=True)]
    return [
        {
            "ranks": n,
            "model": size if isinstance(size, str) else f"{size:g} MB",
            "case": name,
            "turns": len(of_case),
            "milliseconds": 1e3 * statistics.median(of_case),
            "times_ddp": median_ratio(of_case, times[PLAIN]),
            "times_floor": median_ratio(of_case, floor),
            "load": os.getloadavg()[0],
        }
        for name, of_case in times.items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8], metavar="N")
    parser.add_argument("--megabytes", type=float, nargs="+", default=[1, 25], metavar="MB")
    parser.add_argument("--turns", type=int, default=15, help="at most, of each case")
    parser.add_argument("--seconds", type=float, default=20, help="of each setting, roughly")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    found = []
    for n in options.ranks:
        for size in (*options.megabytes, SMALL):
            figures = measure(n, size, options.turns, options.seconds)
            print(f"{n} ranks, {figures[0]['model']} (load {figures[0]['load']:.1f})")
            for one in figures:
                print(
                    f"  {one['case']:<34}{one['milliseconds']:9.1f} ms"
                    f"{one['times_ddp']:7.2f} x DDP{one['times_floor']:7.2f} x floor",
                    flush=True,
                )
            found += figures
    if options.json:
        options.json.write_text(json.dumps(found, indent=1) + "\n")


if __name__ == "__main__":
    main()
