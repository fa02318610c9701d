# SPDX-License-Identifier: MIT
"""Runs the C++ benchmark of the CPU kernels, which `make bench` builds."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.results import ROOT, Context, Row, read

PROGRAM = ROOT / "build" / "benchmarks" / "byzccl_kernels_bench"
_UNUSED = {"family_index", "per_family_instance_index", "run_name", "run_type", "repetition_index"}
"""Google Benchmark's bookkeeping, which would make the stored file much longer."""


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
    yield from ({key: row[key] for key in row if key not in _UNUSED} for row in results.rows)
