# SPDX-License-Identifier: MIT
"""Runs the C++ benchmark of the CPU kernels, which `make bench` builds."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.results import ROOT, Context, Row, read

PROGRAM = ROOT / "build" / "benchmarks" / "byzccl_kernels_bench"
_UNUSED = {"family_index", "per_family_instance_index", "run_name", "run_type", "repetition_index"}
"""Google Benchmark's bookkeeping, which would make the stored file much longer."""
_SYRK = """
import sys, timeit, numpy
x = numpy.random.default_rng(0).random((int(sys.argv[1]), int(sys.argv[2])), "float32")
print(min(timeit.repeat(lambda: x @ x.T, number=1, repeat=5)))
"""
"""NumPy, unlike torch, calls syrk for the product of a matrix with its own transpose."""


def _syrk(n: str, d: str, threads: str, floor_seconds: float) -> Row:
    """Times syrk against the bound of the distances, although it needs half of their operations."""
    # A new process reads these. The vectors of the kernels have no huge pages either.
    environment = {f"{library}_NUM_THREADS": threads for library in ("OMP", "OPENBLAS", "MKL")}
    environment["NUMPY_MADVISE_HUGEPAGE"] = "0"
    command = [sys.executable, "-c", _SYRK, n, d]
    seconds = float(subprocess.check_output(command, env=os.environ | environment))
    times = {"real_time": 1e6 * seconds, "time_unit": "us", "share": floor_seconds / seconds}
    return {"name": f"syrk/float32/n:{n}/d:{d}", **times}


def kernels(only: str, seconds: float) -> Iterator[Row]:
    if not PROGRAM.is_file():
        raise SystemExit(f"there is no {PROGRAM}: cmake --build build --target {PROGRAM.name}")
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "out.json"
        flags = {"filter": only, "min_time": seconds, "out": out}
        done = subprocess.run([PROGRAM, *(f"--benchmark_{k}={v}" for k, v in flags.items())])
        if done.returncode != 0:
            raise SystemExit(f"{PROGRAM.name} ended with status {done.returncode}")
        results = read(out)
    local = ("host_name", "executable")
    yield Context({key: fact for key, fact in results.context.items() if key not in local})
    for row in results.rows:
        if shape := re.match(r"aggregate/\S+/float32/n:(\d+)/d:(\d+)", row["name"]):
            one_read = 4 * int(shape[1]) * int(shape[2]) / row["read_rate"]
            row["reads"] = row["real_time"] / 1e6 / one_read
        yield {key: row[key] for key in row if key not in _UNUSED}
        if shape := re.match(r"distances/float32/n:(\d+)/d:(\d+)", row["name"]):
            yield _syrk(shape[1], shape[2], results.context["threads"], row["floor_seconds"])
