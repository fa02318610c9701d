# SPDX-License-Identifier: MIT
"""How the GPU suite runs and reports its steps, for which shell commands stand in."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.gpu_suite import report, runner
from benchmarks.gpu_suite.parts import CANNOT_FUSE, PARTS, Host
from benchmarks.gpu_suite.runner import Step
from pages import ROOT


def shell(name, script, seconds=60, processes=1, **more):
    return Step(name, ["sh", "-c", script], seconds, processes, **more)


def run(folder, *steps, seconds=600):
    """Returns the result of each step, and the report."""
    outcomes = list(runner.run(steps, folder, folder, seconds, cores=2))
    report.write(folder, "a GPU", outcomes, len(steps))
    results = json.loads((folder / "report.json").read_text())["steps"]
    return results, (folder / "report.md").read_text()


@pytest.mark.quick
def test_untimed_steps_run_side_by_side_and_a_timed_one_alone(tmp_path):
    meet = "touch {0}; until [ -e {1} ]; do sleep 0.01; done; sleep 0.2; touch {0}-done"
    results, _ = run(
        tmp_path,
        shell("a", meet.format("a", "b")),
        shell("b", meet.format("b", "a")),
        shell("timed", "ls a-done b-done && sleep 0.2 && ! ls c", processes=None),
        shell("c", "touch c"),
    )
    assert list(results.values()) == ["passed"] * 4


def test_a_hang_costs_only_its_own_step_and_leaves_no_process(tmp_path):
    hang = "trap 'echo its failures; exit 2' INT; sleep 100 & echo $! >pid; wait"
    results, page = run(tmp_path, shell("hang", hang, 2, None), shell("next", "true"))
    assert results == {"hang": "FAILED (timeout)", "next": "passed"} and "its failures" in page
    status = Path(f"/proc/{(tmp_path / 'pid').read_text().strip()}/status")
    assert not status.exists() or "zombie" in status.read_text()


def test_a_step_that_found_no_time_has_failed(tmp_path):
    results, _ = run(tmp_path, shell("a", "sleep 9", processes=None), shell("b", "true"), seconds=1)
    assert results["b"] == "FAILED: the part's time has run out"


def test_a_step_fails_without_its_expected_output(tmp_path):
    steps = (shell(said, f"echo {said}", expected="0.[6-9]") for said in ("0.8", "0.1"))
    assert run(tmp_path, *steps)[0] == {"0.8": "passed", "0.1": "FAILED: its output lacks 0.[6-9]"}


def test_what_the_host_lacks_is_named(tmp_path):
    program = Path(shutil.copy(shutil.which("true"), tmp_path))
    program.write_bytes(program.read_bytes().replace(b"libc.so.6\0", b"libx.so.6\0", 1))
    results, _ = run(
        tmp_path,
        Step("library", [program], 60),
        Step("program", ["no-sanitizer"], 60),
        shell("module", "true", modules=["pytest", "no_plots"]),
    )
    assert results == {
        "library": "FAILED: this host lacks the library libx.so.6",
        "program": "not run: this host lacks no-sanitizer",
        "module": "not run: this host lacks no_plots",
    }


@pytest.mark.parametrize(
    ("reason", "result"),
    [("device 0 cannot reach device 1", "not run"), ("the result differs", "FAILED")],
)
def test_only_missing_hardware_excuses_a_step(tmp_path, reason, result):
    refusal = f"echo all_reduce mean cannot be one kernel: {reason}; exit 1"
    assert run(tmp_path, shell("a", refusal, unable=CANNOT_FUSE))[0]["a"].startswith(result)


def test_the_report_has_an_early_error_and_says_what_it_omits(tmp_path):
    failing = shell("a", "echo 'E   RuntimeError: no kernel image'; seq 160; exit 1")
    _, page = run(tmp_path, failing, shell("b", "seq 110"))
    assert "2 of 2 steps have ended, and 1 have failed" in page
    assert "no kernel image" in page and "\n10 more lines are in logs/" in page


@pytest.mark.parametrize("gpus", [1, 8])
def test_the_parts_run_each_file_of_tests_once(tmp_path, gpus):
    names = [step.name for part in PARTS.values() for step in part(Host(tmp_path, gpus=gpus))]
    assert len(names) == len(set(names))
    assert {file.stem for file in ROOT.glob("tests/python/gpu/test_*_gpu.py")} <= set(names)
    listed = (ROOT / "tests/cuda/gpu/CMakeLists.txt").read_text().split("set(files")[1]
    assert {f"{name}_test" for name in listed.partition(")")[0].split()} <= set(names)


def test_without_a_gpu_the_suite_says_so_and_fails(tmp_path):
    command = [sys.executable, "-m", "benchmarks.gpu_suite", "--out", tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and "finds no GPU" in done.stderr
