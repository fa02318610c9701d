# SPDX-License-Identifier: MIT
"""Models the time of a kernel from its bytes and its instructions, without its launch.

`python -m benchmarks instructions` counts them. A kernel has the name of its step in
byzccl_gpu_bench, which gives the rules the f of byzantine().
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from benchmarks.harness.results import STORED, read, where

ELEMENTS = {"float32": 4, "bfloat16": 2}
"""The bytes of an element."""


@dataclass(frozen=True)
class Device:
    memory: float  # bytes per second
    instructions: float = 33.5e12  # of single threads, per second


DEVICES = {"H100": Device(3.0e12), "H200": Device(4.3e12)}
CLOCK = 1.98e9
SCHEDULERS = 4  # Each of an SM's schedulers issues one instruction of a warp in a cycle.
DEPENDENT_CYCLES = 6  # A selector's instruction mostly waits for the one before it.


def byzantine(n: int) -> int:
    """The largest f that Bulyan allows."""
    return max(0, (n - 3) // 4)


# These give the number of vectors that a kernel reads or writes.
OF_ONE_VECTOR = {
    "sketch": 1, "weight_pass": 2, "result_digest": 1, "result_sketch": 1, "digests": 1,
    "projection": 1,
}  # fmt: skip
OF_ALL_VECTORS: dict[str, Callable[[int], int]] = {
    "distances": lambda n: n,
    "weighted_sum": lambda n: n + 1,
    "columns/median": lambda n: n + 1,
    "columns/bulyan": lambda n: n - 2 * byzantine(n) + 1,
}
SELECTORS = (
    "decide_bucket/clipped_mean", "select/clipped_mean", "select/krum", "select/mda",
    "select/bulyan",
)  # fmt: skip
KERNELS = (*OF_ONE_VECTOR, *OF_ALL_VECTORS, *SELECTORS)


def benchmark_filter(
    steps: Iterable[str], dtypes: Iterable[str], vectors: Iterable[int], columns: int
) -> str:
    """Returns the pattern with which byzccl_gpu_bench runs all combinations of these."""
    step, dtype, n = ("|".join(map(str, each)) for each in (steps, dtypes, vectors))
    return f"^({step})/(.*/)?({dtype})/n:({n})/d:{columns}/"


@functools.cache
def counted(step: str, n: int, field: str, **wanted: str) -> float:
    """For an n that was not counted, it follows a power law through the two nearest counts."""
    rows = where(read(STORED / "instructions.json").rows, step=step, **wanted)
    counts: dict[int, float] = {row["vectors"]: row[field] for row in rows}
    if n in counts:
        return counts[n]
    pairs = list(itertools.pairwise(sorted(counts)))
    low, high = next((pair for pair in pairs if n < pair[1]), pairs[-1])
    if step == "distances" and n > high:  # That law would fall below the number of pairs.
        return counts[high] * (n / high) ** 2
    return counts[low] * math.pow(counts[high] / counts[low], math.log(n / low, high / low))


def bounds(device: Device, step: str, n: int, size: float, dtype: str) -> tuple[float, float]:
    """The seconds for the bytes and for the instructions, on n vectors of `size` bytes each."""
    vectors = OF_ONE_VECTOR.get(step) or OF_ALL_VECTORS[step](n)
    instructions = counted(step, n, "per_column", dtype=dtype) * size / ELEMENTS[dtype]
    return vectors * size / device.memory, instructions / device.instructions


def streaming(device: Device, step: str, n: int, size: float, dtype: str) -> float:
    return max(bounds(device, step, n, size, dtype))


def selecting(step: str, n: int) -> float:
    """A selector is one block, so either its SM or its busiest warp limits it."""
    issuing = counted(step, n, "all_warps") / SCHEDULERS
    return max(issuing, counted(step, n, "busiest_warp") * DEPENDENT_CYCLES) / CLOCK
