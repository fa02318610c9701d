# SPDX-License-Identifier: MIT
"""Prints the rounding error of healthy sums on GPUs, beside the limit of the check of every sum.

    python -m benchmarks.gpu_sums

It fails if the check calls a healthy sum wrong. Large sums reach the algorithms in which NCCL lets
the switches add, whose rounding only real GPUs can show.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn

import byzccl
from benchmarks.gpu_steps import data_parallel, join_nccl
from benchmarks.harness.ranks import launch, own_normal
from byzccl._rules.report import CheckedResult


class Product(nn.Module):
    """The gradient of its weight is its input."""

    def __init__(self, like: Tensor) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros_like(like))

    def forward(self, x: Tensor) -> Tensor:
        return (self.weight * x).sum()


def measure(wrapper: str, sizes: list[int]) -> list[tuple[str, CheckedResult]]:
    group, found = join_nccl(), []
    for kibibytes in sizes:
        for dtype in (torch.float32, torch.bfloat16):
            noise = own_normal(1024 * kibibytes // dtype.itemsize).to("cuda", dtype)
            model = data_parallel(wrapper, Product(noise), [], group)
            robust = byzccl.robustify(model, verify_every=0, on_fault="warn")
            # Terms of one sign give the largest partial sums, and so the largest errors.
            for data, x in {"mixed signs": noise, "one sign": noise.abs()}.items():
                model.zero_grad()
                model(x).backward()
                found.append((f"{kibibytes:6} KiB of {dtype}, {data}", robust.report().check))
            dist.barrier()
            for communicator in [robust.communicator] if wrapper == "DDP" else robust.communicators:
                communicator.close()
    return found


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kibibytes", type=int, nargs="+", default=[64, 65536])
    sizes = parser.parse_args().kibibytes
    if min(sizes) < 1:
        parser.error("--kibibytes must be positive")
    if (gpus := torch.cuda.device_count()) == 0:
        parser.error("torch finds no GPU")
    ranks, failed = max(3, gpus), False
    print(f"{ranks} ranks on {gpus} GPU(s); errors and limits are relative to the terms' norms")
    for wrapper in ("DDP", "FSDP2"):
        for name, check in launch(ranks, partial(measure, wrapper, sizes)):
            error, limit = (each / (check.terms or 1) for each in (check.error, check.limit))
            print(f"{wrapper:6}{name:42} error {error:.1e}, limit {limit:.1e}: {check.finding}")
            failed |= check.finding != "correct"
    return failed


if __name__ == "__main__":
    sys.exit(main())
