# SPDX-License-Identifier: MIT
"""Prints the host's time for launching a reduction on GPUs, beside that of torch.

    python -m benchmarks.gpu_overheads

byzccl's NCCL communicators are non-blocking, so each launch waits for a new thread of NCCL. That
may take much longer if all cores are busy, as they often are with a data loader's workers.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from statistics import mean, median

import torch
import torch.distributed as dist

import byzccl
from benchmarks.gpu_steps import join_nccl
from benchmarks.harness.ranks import launch

WIDTH = 16


@contextmanager
def busy_cores(count: int) -> Iterator[None]:
    """The loops also end if this process is killed."""
    with ExitStack() as stack:
        for _ in range(count):
            loop = subprocess.Popen(["sh", "-c", f"while kill -0 {os.getpid()}; do :; done"])
            stack.enter_context(loop)
            stack.callback(loop.kill)
        yield


def launch_microseconds(call: Callable[[], object]) -> float:
    torch.cuda.synchronize()
    start = time.perf_counter()
    call()
    return 1e6 * (time.perf_counter() - start)


def launch_times(turns: int) -> dict[str, list[float]]:
    group, x = join_nccl(), torch.zeros(WIDTH).cuda()
    communicator = byzccl.Communicator(algorithm="sketched", device=x.device, planned=True)
    calls: dict[str, Callable[[], object]] = {
        "torch (1 launch of NCCL)": lambda: dist.all_reduce(x, group=group),
        "byzccl (3 launches of NCCL)": lambda: communicator.all_reduce(x, "mean").wait(),
    }
    # The first call connects the ranks, and makes the plan.
    times = {
        name: [launch_microseconds(call) for _ in range(1 + turns)][1:]
        for name, call in calls.items()
    }
    torch.cuda.synchronize()
    return times


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--turns", type=int, default=200, help="default: %(default)s")
    turns = parser.parse_args().turns
    if turns < 1:
        parser.error("--turns must be positive")
    if (gpus := torch.cuda.device_count()) == 0:
        parser.error("torch finds no GPU")
    ranks, cores = max(3, gpus), len(os.sched_getaffinity(0))
    print(f"{ranks} ranks on {gpus} GPU(s) and {cores} cores")
    for state, count in ("idle", 0), ("busy", cores):
        with busy_cores(count):
            times = launch(ranks, partial(launch_times, turns))
        for name, each in times.items():
            took = f"median {median(each):,.0f} us, mean {mean(each):,.0f} us"
            print(f"all_reduce on {state} cores, {name}: {took}", flush=True)


if __name__ == "__main__":
    main()
