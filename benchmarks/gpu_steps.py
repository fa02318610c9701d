# SPDX-License-Identifier: MIT
"""Measures what robustify adds to a training step of GPT-2 on GPUs, beside plain DDP or FSDP2.

    python -m benchmarks.gpu_steps --ranks 1             # a whole step, and a check
    python -m benchmarks.gpu_steps --ranks 3 --batch 1   # the kernels of a reduction

Ranks that share a GPU take turns on it, and communicate over sockets. The time of their step then
says nothing about a cluster, but that of each kernel does, and so does the memory.
"""

from __future__ import annotations

import argparse
import gc
import re
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.profiler import ProfilerActivity, profile

import byzccl
from benchmarks.harness.ranks import from_all_ranks, launch
from benchmarks.harness.results import Results, Row, machine
from benchmarks.harness.tables import all_fields
from byzccl._base.machine import take_gpu

HEAD_WIDTH = 64
WARM_UP = 3
"""The steps until the first check has ended, DDP has rebuilt its buckets, and these have plans."""

Kernels = dict[str, list[float]]
"""The milliseconds of each launch in a step, by the kernel's name."""


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.out = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = self.qkv(x).unflatten(-1, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Gpt(nn.Module):
    """With the default arguments it has the shape of GPT-2, and 124 million parameters."""

    def __init__(self, args: argparse.Namespace) -> None:
        super().__init__()
        self.words = nn.Parameter(0.02 * torch.randn(args.vocabulary, args.width))
        self.places = nn.Parameter(0.02 * torch.randn(args.tokens, args.width))
        self.blocks = nn.Sequential(*(Block(args.width) for _ in range(args.layers)))
        self.norm = nn.LayerNorm(args.width)

    def forward(self, text: Tensor) -> Tensor:
        x = self.norm(self.blocks(F.embedding(text[:, :-1], self.words) + self.places))
        return F.cross_entropy(F.linear(x, self.words).flatten(0, 1), text[:, 1:].flatten())


def data_parallel(
    wrapper: str, model: nn.Module, layers: Sequence[nn.Module], group: dist.ProcessGroup
) -> nn.Module:
    """Under FSDP2, each of `layers` is a parameter group."""
    if wrapper == "DDP":
        return DistributedDataParallel(model, process_group=group)
    mesh = DeviceMesh.from_group(group, "cuda")
    for module in [*layers, model]:
        fully_shard(module, mesh=mesh)
    return model


def join_nccl() -> dist.ProcessGroup:
    """Selects this rank's GPU, and returns a group of all ranks."""
    take_gpu(dist.get_rank(), dist.get_world_size())
    return dist.new_group(backend="nccl")


def meet() -> None:
    torch.cuda.synchronize()
    dist.barrier()


def mebibytes_outside_torch() -> float:
    """The memory that a rank holds for CUDA, NCCL and the code of kernels."""
    meet()
    free, total = torch.cuda.mem_get_info()
    ranks = from_all_ranks((torch.cuda.current_device(), torch.cuda.memory_reserved()))
    reserved = [size for device, size in ranks if device == torch.cuda.current_device()]
    return (total - free - sum(reserved)) / len(reserved) / 2**20


def timed(step: Callable[[], None]) -> Row:
    """The host's time is that of enqueuing the step on an idle GPU."""
    meet()
    torch.cuda.reset_peak_memory_stats()
    start = time.perf_counter()
    step()
    enqueued = time.perf_counter()
    torch.cuda.synchronize()
    return {
        "real_time": 1e3 * (time.perf_counter() - start),
        "host_time": 1e3 * (enqueued - start),
        "peak_mebibytes": torch.cuda.max_memory_allocated() / 2**20,
    }


def profiled(step: Callable[[], None]) -> Kernels:
    """It omits NCCL's kernels, which spend their time waiting for other ranks."""
    with profile(activities=[ProfilerActivity.CUDA]) as recorded:
        meet()
        step()
        torch.cuda.synchronize()
    kernels = defaultdict(list)
    for event in sorted(recorded.events(), key=lambda event: event.time_range.start):
        if event.device_type.name == "CUDA" and "nccl" not in event.name.lower():
            kernels[event.name].append(event.time_range.elapsed_us() / 1e3)
    return dict(kernels)


def of_kernels(profiles: Sequence[Kernels]) -> Row:
    """Another rank's turn can fall into a kernel, so each launch counts with its shortest time."""
    times: dict[str, float] = defaultdict(float)
    for name, launches in profiles[0].items():
        alike = (each[name] for each in profiles if len(each.get(name, ())) == len(launches))
        ours = re.search(r"byzccl::kernels::(?:\(anonymous namespace\)::)?(\w+)", name)
        times[ours[1] if ours else ""] += sum(map(min, zip(*alike, strict=True)))
    return {
        "launches": sum(map(len, profiles[0].values())),
        "kernel_time": sum(times.values()),
        "own_kernels": [[name, round(each, 3)] for name, each in times.items() if name],
    }


def measure(variant: str, group: dist.ProcessGroup, args: argparse.Namespace) -> Row:
    torch.manual_seed(0)
    with torch.device("cuda"):
        gpt = Gpt(args)
    model = data_parallel(args.wrapper, gpt, list(gpt.blocks), group)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    period = WARM_UP + args.turns + args.profiles
    robust = variant != "plain" and byzccl.robustify(model, against=variant, verify_every=period)
    torch.manual_seed(dist.get_rank())

    def step() -> None:
        text = torch.randint(args.vocabulary, (args.batch, args.tokens + 1), device="cuda")
        with torch.autocast("cuda", torch.bfloat16):
            loss = model(text)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    for _ in range(WARM_UP):
        step()
    steps = [timed(step) for _ in range(args.turns)]
    row = {key: median(each[key] for each in steps) for key in steps[0]}
    row["outside_mebibytes"] = mebibytes_outside_torch()
    if profiles := [profiled(step) for _ in range(args.profiles)]:
        row |= of_kernels([each for own in from_all_ranks(profiles) for each in own])
    if robust:
        # A check reaches into the steps around the verified one, so a whole period is timed.
        steps = [timed(step) for _ in range(period)]
        row["check_time"] = sum(each["real_time"] - row["real_time"] for each in steps)
        row["check_mebibytes"] = max(each["peak_mebibytes"] for each in steps)
        if not robust.check_model() or robust.verdicts():
            raise RuntimeError(f"a healthy job has failed its check: {robust.verdicts()}")
        robust.watch.close()
    return {"variant": variant} | row


def measure_all(args: argparse.Namespace) -> tuple[str, list[Row]]:
    group, rows = join_nccl(), []
    for variant in args.variants:
        rows.append(measure(variant, group, args))
        gc.collect()
    return torch.cuda.get_device_name(), rows


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    gpus = torch.cuda.device_count()  # It does not initialize CUDA, so the ranks can be forked.
    sizes = {
        "ranks": gpus, "batch": 12, "tokens": 1024, "layers": 12, "width": 768,
        "vocabulary": 50_304, "turns": 5,
    }  # fmt: skip
    for name, default in (sizes | {"profiles": 2}).items():
        parser.add_argument(f"--{name}", type=int, default=default, help="default: %(default)s")
    parser.add_argument("--wrapper", choices=("DDP", "FSDP2"), default="DDP")
    variants = "plain", "faults", "attackers"
    parser.add_argument("--variants", nargs="+", choices=variants, default=variants[:2])
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    args = parser.parse_args()
    if gpus == 0:
        parser.error("torch finds no GPU")
    setting = {name: getattr(args, name) for name in (*sizes, "wrapper")}
    if min(setting[name] for name in sizes) < 1 or args.width % HEAD_WIDTH:
        parser.error(f"all sizes must be positive, and --width a multiple of {HEAD_WIDTH}")
    device, rows = launch(args.ranks, partial(measure_all, args))
    print(f"{args.wrapper} among {args.ranks} ranks on {gpus} x {device}; times are in ms")
    print(all_fields(rows))
    if args.out:
        results = Results(machine() | {"device": device, "gpus": gpus})
        for row in rows:
            results.add("steps", setting, row)
        results.write(args.out)


if __name__ == "__main__":
    main()
