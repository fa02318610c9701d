# SPDX-License-Identifier: MIT
"""Counts the instructions that CUDA kernels need, without a GPU, for the cost model.

The GPU benchmark runs on the PTX interpreter (tests/emulators/README.md) with two lengths of
vectors, and the difference between the counts gives those of a column. Build both first:

    cmake --build build --target byzccl_gpu_bench ptx_on_cpu
"""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.harness.results import ROOT, Row
from benchmarks.scaling.kernels import OF_ONE_VECTOR, SELECTORS, benchmark_filter

BUILD = ROOT / "build"
INTERPRETER = BUILD / "tests" / "emulators" / "ptx_on_cpu"
LANES = 32
STEPS = {
    # A longer vector gets more blocks here, so the lengths differ by whole blocks.
    "distances": ("pairwise_[a-z]+", 1024, 2048),
    "weighted_sum": ("weighted_sum_kernel", 2048, 4096),
    "columns/median": ("combine_[a-z]+_kernel", 1024, 2048),
    "columns/bulyan": ("combine_[a-z]+_kernel", 1024, 2048),
    "weight_pass": ("weigh_vector_kernel", 8192, 16384),
    # These have a limited number of blocks, so the lengths differ by rounds of one block's loop.
    "sketch": ("sketch_kernel", 4096, 8192),
    "result_digest": ("read_results_kernel", 4096, 8192),
    "result_sketch": ("read_results_kernel", 4096, 8192),
    "projection": ("projection_kernel", 2048, 4096),
    "fused": ("fused_[a-z_]+", 512, 1024),
    "fused_ring": ("fused_[a-z_]+", 512, 1024),
    # Its blocks loop only above 8 MiB, so the count includes their keys, and is too high.
    "digests": ("message_digest_kernel", 32768, 65536),
}
"""Maps each step to a pattern in its kernels' names, and to the two lengths."""
SELECTOR = "select_[a-z_]*kernel|decide_bucket_kernel"


def count(step: str, pattern: str, n: int, dtype: str, length: int) -> dict[str, tuple[int, int]]:
    """Gives each kernel the instructions of all warps and of the busiest, in its longest launch."""
    most: dict[str, tuple[int, int]] = {}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "counts"
        program = BUILD / "benchmarks" / "byzccl_gpu_bench"
        only = benchmark_filter([step], [dtype], [n], length)
        done = subprocess.run(
            [program, "--benchmark_min_time=0", f"--benchmark_filter={only}"],
            env=os.environ | {"LD_LIBRARY_PATH": str(INTERPRETER), "PTX_COUNTS": str(file)},
            check=False,
            capture_output=True,
            text=True,
        )
        if done.returncode != 0:
            raise RuntimeError(f"{only} has failed:\n{done.stderr}{done.stdout}")
        for of_all, of_busiest, name in map(str.split, file.read_text().splitlines()):
            if re.search(pattern, name):
                most[name] = max(most.get(name, (0, 0)), (int(of_all), int(of_busiest)))
    return most


def of_selector(step: str, n: int) -> Row:
    """It reads only the distances, so it does not depend on the vectors' dtype or length."""
    ((name, (of_all, of_busiest)),) = count(step, SELECTOR, n, "float32", 64).items()
    variant = re.findall(SELECTOR, name)[-1]
    return {"variant": variant, "vectors": n, "all_warps": of_all, "busiest_warp": of_busiest}


def of_column(step: str, n: int, dtype: str) -> Iterator[Row]:
    """These instructions are those of single threads, for one element of each of the n vectors."""
    pattern, short, long = STEPS[step]
    few, many = (count(step, pattern, n, dtype, length) for length in (short, long))
    for name in many:
        each = round((many[name][0] - few[name][0]) * LANES / (long - short), 1)
        variant = re.findall(pattern, name)[-1]
        yield {"variant": variant, "vectors": n, "dtype": dtype, "per_column": each}


def instructions(step: str, vectors: Sequence[int], dtype: Sequence[str]) -> Iterator[Row]:
    sizes = [1] if step in OF_ONE_VECTOR else list(vectors)
    if step.endswith("clipped_mean") and max(sizes) == 64:
        sizes.append(256)  # The model needs it, and other code decides above 64 vectors.
    for n in sizes:
        name = f"instructions/{step}/vectors:{n}"
        if step in SELECTORS:
            yield {"name": name, **of_selector(step, n)}
            continue
        for each in dtype:
            yield from ({"name": f"{name}/dtype:{each}", **row} for row in of_column(step, n, each))
