# SPDX-License-Identifier: MIT
"""What the GPU report says when a part fails. Scripts stand in for the compiler and the GPUs."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from pages import ROOT

PERF = "build-gpu/benchmarks/byzccl_all_reduce_perf"


def report(folder: Path, scripts: dict[str, str], *options: str) -> tuple[int, dict[str, str]]:
    """Runs the suite on two GPUs. Returns its status and the result of each step and question."""
    healthy = {"bin/nvidia-smi": "echo GPU 0; echo GPU 1"} | dict.fromkeys(
        ["bin/cmake", "bin/ctest", "bin/python3", "build-gpu/benchmarks/byzccl_gpu_bench", PERF], ""
    )
    files = {name: f"#!/bin/sh\n{text}\n" for name, text in (healthy | scripts).items()}
    files |= {
        name: (ROOT / name).read_text() for name in ("benchmarks/gpu_suite", "docs/status.md")
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    command = ["benchmarks/gpu_suite", "--quick", "--only=tests,python,all_reduce,kernels,steps"]
    command += options
    status = subprocess.call(command, cwd=folder, env=os.environ | {"BYZCCL_VENV": str(folder)})
    text = (folder / "out/gpu/report.md").read_text()
    steps = re.findall(r"^(.+?) +\d+ s  (passed|FAILED|not run)", text, re.MULTILINE)
    return status, dict(
        steps + re.findall(r"^\| (.+\?) \|.+\| \**(.+?)\** \|$", text, re.MULTILINE)
    )


def failing(pattern: str, message: str = "error: it is broken") -> str:
    return f"case \"$*\" in {pattern}) echo '{message}'; exit 1;; esac"


def test_one_host_answers_all_questions_but_that_of_several(tmp_path: Path) -> None:
    status, results = report(tmp_path, {})
    assert results.pop("Does InfiniBand work?") == "not run"
    assert status == 0 and set(results.values()) == {"passed"}


def test_a_build_that_fails_costs_only_its_own_stages(tmp_path: Path) -> None:
    status, results = report(tmp_path, {"bin/cmake": failing("*gpu_tests|*TORCH=ON*")})
    assert status == 1 and results["configure"] == results["build gpu_tests"] == "FAILED"
    assert {results[f"stage {name}"] for name in ("tests", "python", "steps")} == {"not run"}
    assert results["times of kernels"] == results["all_reduce, fused ring"] == "passed"
    assert results["Are the kernels correct, and how fast are they?"] == "passed in part"


@pytest.mark.parametrize(
    ("reason", "result"),
    [("device 0 cannot reach device 1", "not run"), ("the result differs", "FAILED")],
)
def test_only_missing_hardware_excuses_a_step(tmp_path: Path, reason: str, result: str) -> None:
    refusal = failing("*fused*", f"all_reduce mean cannot be one kernel: {reason}")
    status, results = report(tmp_path, {PERF: refusal, "bin/python3": "echo == 2 skipped in 1s"})
    assert status == (result == "FAILED") and results["test_ddp_gpu.py"] == "not run"
    assert results["How does a kernel compare with NCCL's sum?"] == result
    assert results["Do IPC handles work, and at which sizes is fusing faster?"] != "passed"


def test_the_report_has_the_error_of_a_rank_and_says_what_it_omits(tmp_path: Path) -> None:
    python = "echo 'E   RuntimeError: no kernel image'; seq -f 'sweep %g' 160; exit 1"
    report(tmp_path, {"bin/python3": python}, "--only=python")
    section = (tmp_path / "out/gpu/report.md").read_text().split("\n## ")[1]
    assert "no kernel image" in section and "\n10 more lines are in log.txt" in section


def test_a_step_that_hangs_can_still_print_its_failures(tmp_path: Path) -> None:
    # SIGALRM tells timeout(1) that the time is over.
    hanging = "trap 'echo its failures; exit 2' INT; sleep 100 & sleep 1; kill -ALRM $PPID; wait"
    status, _ = report(tmp_path, {"bin/ctest": hanging}, "--only=tests")
    text = (tmp_path / "out/gpu/report.md").read_text()
    assert status == 1 and "FAILED (timeout)" in text and "its failures" in text


@pytest.mark.parametrize(("kind", "prefix"), [("zip", "byzccl-main"), ("gztar", ""), ("", "a")])
def test_the_notebook_takes_an_archive_or_a_folder(tmp_path: Path, kind: str, prefix: str) -> None:
    (folder := tmp_path / "sources" / prefix / "benchmarks").mkdir(parents=True)
    (folder / "gpu_suite").touch()
    sources = str(tmp_path / "sources")
    archive = shutil.make_archive(str(tmp_path / "upload"), kind, sources) if kind else sources
    cell = json.loads((ROOT / "docs/examples/gpu_report.ipynb").read_text())["cells"][1]
    program = "".join(cell["source"]).replace('SOURCE = ""', f"SOURCE = {archive!r}")
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
    assert os.access(tmp_path / "byzccl/benchmarks/gpu_suite", os.X_OK)
