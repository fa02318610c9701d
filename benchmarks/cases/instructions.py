# SPDX-License-Identifier: MIT
"""Counts the instructions that CUDA kernels need for a column, without a GPU.

The GPU benchmark runs on the PTX interpreter (docs/internals/emulator.md) with two lengths of
vectors, and the difference between the counts excludes the fixed costs. Build both first:

    cmake --build build --target byzccl_gpu_bench ptx_on_cpu
"""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.results import ROOT, Row

BUILD = ROOT / "build"
LANES = 32
STEPS = {
    # Half a strip and a whole one, so that the number of blocks is the same.
    "distances": ("pairwise_registers", 512, 1024),
    "fused": ("fused_[a-z_]+", 512, 1024),
    "fused_ring": ("fused_[a-z_]+", 512, 1024),
    # Two rows and four, which one block sketches.
    "sketch": ("sketch_kernel", 2 * 2048, 4 * 2048),
}
"""Maps each step to a pattern in its kernels' names, and to the two lengths."""


def count(step: str, n: int, dtype: str, length: int) -> dict[str, int]:
    """Maps each kernel's name to its number of warp instructions on the busiest rank."""
    most: dict[str, int] = defaultdict(int)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "counts"
        interpreter = {"LD_LIBRARY_PATH": str(BUILD / "tests" / "emulators" / "ptx_on_cpu")}
        program = BUILD / "benchmarks" / "byzccl_gpu_bench"
        only = f"^{step}/(.*/)?{dtype}/n:{n}/d:{length}/"
        subprocess.run(
            [program, "--benchmark_min_time=0", f"--benchmark_filter={only}"],
            env=os.environ | interpreter | {"PTX_COUNTS": str(file)},
            check=True,
            stdout=subprocess.DEVNULL,
        )
        for line in file.read_text().splitlines():
            instructions, name = line.split()
            if re.search(STEPS[step][0], name):
                most[name] = max(most[name], int(instructions))
    return most


def instructions(step: str, vectors: int, dtype: str) -> Iterator[Row]:
    """A column of the sketch is one element. The instructions are those of single threads."""
    pattern, short, long = STEPS[step]
    few, many = (count(step, vectors, dtype, length) for length in (short, long))
    for name in many:
        per_column = (many[name] - few[name]) * LANES / (long - short)
        yield {"variant": re.findall(pattern, name)[-1], "per_column": per_column}
