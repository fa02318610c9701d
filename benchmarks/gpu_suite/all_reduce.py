# SPDX-License-Identifier: MIT
"""The runs of all_reduce_perf: each algorithm is compared with NCCL's sum and checked bitwise."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from .build import ALL_REDUCE, ALL_REDUCE_ON_DOUBLE

ALGORITHMS = ("sharded", "fused", "ring")


@dataclass(frozen=True)
class Run:
    name: str
    options: list[str]
    settings: dict[str, str] = field(default_factory=dict)
    """Environment variables."""
    program: str = ALL_REDUCE


def on_own_gpus(gpus: int, sizes: list[str]) -> list[Run]:
    """Returns the runs with one rank per GPU.

    The NVLink switches can reduce for NCCL's sum (NVLS), but not for a robust rule. Each algorithm
    is therefore compared with NCCL's sum both with and without NVLS.
    """
    return [
        Run(
            f"all_reduce, {gpus} GPUs, {algorithm}, {'NVLS' if nvls else 'no NVLS'}",
            ["-g", str(gpus), "--algorithm", algorithm, *sizes],
            {} if nvls else {"NCCL_NVLS_ENABLE": "0"},
        )
        for nvls in (False, True)
        for algorithm in ALGORITHMS
    ]


def on_one_gpu(quick: bool) -> list[Run]:
    """Returns the runs for one GPU: a single rank, then several ranks that share the GPU.

    Ranks that share a GPU communicate over sockets and are time-sliced, so one call spans many
    slices. They lack the shared memory that a fused all-reduce needs; byzccl_gpu_bench covers that.
    """
    runs = []
    for ranks in (1, 2) if quick else (1, 2, 4):
        largest = "4M" if quick else "256M" if ranks == 1 else "64M"
        calls = ["-n", "20", "-w", "5"] if ranks == 1 else ["-n", "3", "-w", "1"]
        options = ["-b", "1M", "-e", largest, "-f", "8", *calls]
        options += ["--byzantine", "1" if ranks == 4 else "0"]
        runs += [
            Run(
                f"all_reduce, {ranks} ranks, {algorithm}",
                ["-g", str(ranks), "--algorithm", algorithm, *options],
            )
            for algorithm in ("sharded", "ring")
        ]
    return runs


def on_gpus(gpus: int, quick: bool) -> list[Run]:
    if gpus == 1:
        return on_one_gpu(quick)
    return on_own_gpus(gpus, ["-b", "1M", "-e", "4M" if quick else "256M", "-f", "4"])


def on_double() -> list[Run]:
    """Returns the four-GPU runs on the emulator, whose ranks are threads."""
    sizes = ["-b", "1K", "-e", "16K", "-f", "16", "-n", "1", "-w", "0", "--as-threads"]
    devices = {"CUDA_ON_CPU_DEVICES": "4"}
    return [
        replace(run, settings=run.settings | devices, program=ALL_REDUCE_ON_DOUBLE)
        for run in on_own_gpus(4, sizes)
    ]
