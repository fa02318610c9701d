# SPDX-License-Identifier: MIT
"""Counts what a bucket of a DDP step asks of CUDA and NCCL, through the real torch on the emulator.

    cmake --build build --target torch_on_cpu
    PYTHONPATH=tests/python/support build/tests/emulators/torch_on_cpu/run \\
        python tests/python/gpu/bucket_cost.py --ranks 4 planned=True

The counts are those of all threads of rank 0, with healthy ranks. The same model with a hook that
sends nothing is subtracted. Two numbers of buckets separate a bucket's cost from the step's.
"""

import argparse
import ast
import contextlib
import ctypes
import functools
import os
import re
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel

import byzccl
from gpu import DDP_WARM_UP, EMULATED, on_gpus

WAITS = ("cudaDeviceSynchronize", "cudaEventSynchronize", "cudaStreamSynchronize")
KINDS = {
    "kernels": ("kernel ",),
    "NCCL calls": ("nccl",),
    "copies and memsets": ("cudaMemcpy", "cudaMemset"),
    "events": ("cudaEventCreate", "cudaEventRecord", "cudaStreamWaitEvent"),
    "blocking reads": WAITS,
    "allocations": ("cudaMalloc",),
    "torch operators": ("aten::",),
}
"""The beginnings of the calls' names, for each kind of call."""
WIDTH = 96
BUCKETS = (2, 4)
STEPS = 4


@functools.cache
def _kernel_names() -> dict[int, str]:
    """Returns the functions of the emulated CUDA library by their offsets."""
    command = ["nm", "--demangle", "--defined-only", os.environ["TORCH_ON_CPU_CUDA_PART"]]
    alone = {"PATH": os.environ["PATH"]}
    symbols = subprocess.check_output(command, text=True, env=alone)
    found = re.findall(
        r"^(\w+) [tTW] (?:void )?byzccl::(?:\w+::|\(anonymous namespace\)::)*(\w+)", symbols, re.M
    )
    return {int(offset, 16): name for offset, name in found}


@contextlib.contextmanager
def traced(only_if: bool = True) -> Iterator[Counter[str]]:
    """Yields a counter that afterwards has the calls of all threads in the block, by name."""
    calls: Counter[str] = Counter()
    if not only_if:
        yield calls
        return
    emulator = ctypes.CDLL(None)
    emulator.torch_on_cpu_end_trace.restype = ctypes.c_char_p
    emulator.torch_on_cpu_begin_trace()
    yield calls
    for line in emulator.torch_on_cpu_end_trace().decode().splitlines():
        offset = line.removeprefix("cudaLaunchKernel ")
        calls[line if offset == line else f"kernel {_kernel_names()[int(offset)]}"] += 1


def _calls_of_steps(buckets: int, prepare: Callable[[Any], Any]) -> Counter[str]:
    torch.manual_seed(0)
    layers = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(buckets))).cuda()
    layer_bytes = sum(parameter.nbytes for parameter in layers[0].parameters())
    model = DistributedDataParallel(layers, bucket_cap_mb=(layer_bytes - 1) / 2**20)
    prepare(model)
    torch.manual_seed(torch.distributed.get_rank())
    x = torch.randn(8, WIDTH).cuda()

    def train(steps: int) -> None:
        for _ in range(steps):
            model.zero_grad()
            model(x).square().mean().backward()

    train(DDP_WARM_UP)
    assert len(model.reducer._get_zeros_like_grad_buckets()) == buckets
    with traced() as calls:
        train(STEPS)
    return calls


def costs(ranks: int, **options: Any) -> dict[str, dict[str, tuple[float, float]]]:
    """Returns for byzccl and for plain DDP how often each call is made for a bucket and a step."""
    preparations = {
        "nothing": lambda model: model.register_comm_hook(None, noop_hook),
        "byzccl": lambda model: byzccl.robustify(model, **options),
        "plain DDP": lambda model: None,
    }

    def body(rank: int) -> dict[str, list[Counter[str]]]:
        return {
            name: [_calls_of_steps(buckets, prepare) for buckets in BUCKETS]
            for name, prepare in preparations.items()
        }

    counted = on_gpus(ranks, body, nccl=True)[0]
    nothing = counted.pop("nothing")
    found: dict[str, dict[str, tuple[float, float]]] = {name: {} for name in counted}
    for name, runs in counted.items():
        for call in sorted(sum(runs + nothing, Counter())):
            few, many = (
                (run[call] - base[call]) / STEPS for run, base in zip(runs, nothing, strict=True)
            )
            each = (many - few) / (BUCKETS[1] - BUCKETS[0])
            if few or many:
                found[name][call] = each, few - each * BUCKETS[0]
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--ranks", default=4, type=int)
    parser.add_argument("options", nargs="*", metavar="NAME=VALUE", help="keywords of robustify")
    args = parser.parse_args()
    if not EMULATED:
        parser.error("start this script with build/tests/emulators/torch_on_cpu/run")
    options = {"against": "faults"}
    for name, _, value in (option.partition("=") for option in args.options):
        try:
            options[name] = ast.literal_eval(value)
        except (ValueError, SyntaxError):
            options[name] = value
    for name, calls in costs(args.ranks, **options).items():
        print(f"\n{name:44} per bucket   per step")
        for kind, beginnings in KINDS.items():
            rows = {call: counts for call, counts in calls.items() if call.startswith(beginnings)}
            total = [sum(counts[column] for counts in rows.values()) for column in (0, 1)]
            for label, (each, once) in ((kind, total), *((f"  {k}", v) for k, v in rows.items())):
                print(f"{label:44} {each:10g} {once:10g}")


if __name__ == "__main__":
    main()
