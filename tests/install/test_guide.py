# SPDX-License-Identifier: MIT
"""Runs the commands of docs/guide/all_reduce.md that need the whole build."""

import re
import shlex

import pytest

from installed import ROOT, run


@pytest.mark.parametrize(
    ("program", "expected"),
    [("gpu_bench_on_cpu", "aggregate/krum/float32/n:7"), ("all_reduce_perf_on_cpu", "bulyan(f=1)")],
)
def test_the_benchmarks_run_on_the_emulator(program, expected):
    guide = (ROOT / "docs" / "guide" / "all_reduce.md").read_text()
    [command] = re.findall(rf"^build/benchmarks/{program} .*", guide, re.MULTILINE)
    assert expected in run(*shlex.split(command), cwd=ROOT)
