# SPDX-License-Identifier: MIT
"""Registers and instructions of the fused kernels and the sketch, counted without a GPU.

The GPU benchmark runs on the PTX interpreter (docs/internals/emulator.md), with vectors whose
lengths differ by known numbers of columns and strips. Register counts are the assembler's. The
single-GPU distance kernel is included for comparison.

    cmake --build build --target byzccl_gpu_bench ptx_on_cpu
    python -m benchmarks.costs.instruction_cost
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections import defaultdict
from pathlib import Path

from benchmarks.gpu_suite.machine import ROOT, output_of, tool

BUILD = ROOT / "build"
TILE = 1024
"""Columns per tile, and per strip, for vectors as short as the measured ones."""
LANES = 32
THREADS = 128
"""Threads per block. A block processes one strip."""
KERNELS = {
    "distances": "pairwise_registers",
    "fused": "fused_",
    "fused_ring": "fused_",
    "sketch": "sketch_kernel",
}
"""Maps each step to a substring of its kernels' names."""


def cuobjdump() -> str:
    """Returns the CUDA toolkit's cuobjdump, or else the one that comes with torch's Triton."""
    code = "import triton; print(list(triton.__path__)[0])"
    package = Path(output_of(tool("python3") or "python3", "-c", code))
    beside = shutil.which("cuobjdump", path=package / "backends" / "nvidia" / "bin")
    found = shutil.which("cuobjdump") or beside
    if found is None:
        raise SystemExit("there is no cuobjdump: install cuda-cuobjdump")
    return found


def registers() -> dict[str, str]:
    """Maps each kernel's name to its registers per thread, and its stack bytes if it has any."""
    text = output_of(cuobjdump(), "--dump-resource-usage", BUILD / "kernels" / "libbyzccl_cuda.so")
    found = re.findall(r"Function (\S+):\s+REG:(\d+) STACK:(\d+)", text)
    return {name: used if stack == "0" else f"{used} + {stack} B" for name, used, stack in found}


def count(step: str, n: int, dtype: str, length: int) -> dict[str, int]:
    """Maps each kernel's name to its number of warp instructions on the busiest rank."""
    most: dict[str, int] = defaultdict(int)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "counts"
        interpreter = {"LD_LIBRARY_PATH": str(BUILD / "tests" / "emulators" / "ptx_on_cpu")}
        words = [
            BUILD / "benchmarks" / "byzccl_gpu_bench",
            "--steps",
            step,
            "--n",
            n,
            "--d",
            length,
        ]
        words += ["--dtypes", dtype, "--seconds", 0, "--rate-bytes", 4096, "--rate-rounds", 1]
        subprocess.run(
            [str(word) for word in words],
            env=os.environ | interpreter | {"PTX_COUNTS": str(file)},
            check=True,
            stdout=subprocess.DEVNULL,
        )
        for line in file.read_text().splitlines():
            instructions, name = line.split()
            if KERNELS[step] in name:
                most[name] = max(most[name], int(instructions))
    return most


def print_sketch(known: dict[str, str]) -> None:
    """Prints the sketch's thread instructions per element, from the cost of eight more rows."""
    row = 2048
    print("| kernel | dtype | registers | instructions an element |")
    print("|---|---|---:|---:|")
    for dtype in ("float32", "bfloat16"):
        short, long = (count("sketch", 4, dtype, rows * row) for rows in (8, 16))
        for name in long:
            each = (long[name] - short[name]) * LANES / (8 * row)
            print(f"| sketch | {dtype} | {known[name]} | {each:.1f} |", flush=True)


def main() -> None:
    known = registers()
    print_sketch(known)
    print()
    print("| kernel | n | dtype | registers | a column | a strip |")
    print("|---|---:|---|---:|---:|---:|")
    for step in ("distances", "fused", "fused_ring"):
        for n in (4, 8, 16):
            for dtype in ("float32", "bfloat16"):
                # Half a strip, a whole strip, one strip per rank, and one more for the last rank.
                lengths = (TILE // 2, TILE, n * TILE, (n + 1) * TILE)
                half, whole, each, more = (count(step, n, dtype, length) for length in lengths)
                for name in whole:
                    column = (whole[name] - half[name]) * LANES / (TILE - TILE // 2)
                    strip = (more[name] - each[name]) * LANES / THREADS - column * TILE / THREADS
                    kernel = re.search(r"(pairwise|fused)_(sum|columns|mixes|registers)", name)
                    title = f"{step}: {kernel[0] if kernel else name}"
                    print(
                        f"| {title} | {n} | {dtype} | {known[name]} | {column:.0f} | {strip:.0f} |",
                        flush=True,
                    )


if __name__ == "__main__":
    main()
