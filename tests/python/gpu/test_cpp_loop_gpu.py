# SPDX-License-Identifier: MIT
"""The C++ training loop of docs/examples/cpp_loop, under torchrun and mpirun."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from gpu import EMULATED, LIMIT, NEEDS_NCCL
from ranks import free_port

N = 3
LOOP = Path(__file__).resolve().parents[3] / "build/cpp_loop/cpp_loop"

pytestmark = [
    NEEDS_NCCL,
    pytest.mark.skipif(0 < torch.cuda.device_count() < N, reason=f"needs {N} GPUs"),
    pytest.mark.skipif(not (EMULATED or LOOP.exists()), reason="needs the CMake target cpp_loop"),
]


def run_loop(*arguments: str) -> str:
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={N}"]
    command += ["--master-addr=127.0.0.1", f"--master-port={free_port()}", "--no-python"]
    if EMULATED:
        libraries = os.environ["LD_PRELOAD"], os.environ["TORCH_ON_CPU_WITHOUT_PYTHON"]
        command += ["env", f"LD_PRELOAD={':'.join(libraries)}"]
    done = subprocess.run(
        [*command, LOOP, *arguments], capture_output=True, text=True, timeout=2 * LIMIT, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def check_learning(output: str, where: str) -> float:
    """Returns the first loss."""
    first, *_, last = map(float, re.findall(r"loss (\S+)", output))
    assert last < first / 10, output
    assert f"on {where}, altered steps by rank: [0, 0, 21]" in output
    return first


def test_the_loop_learns_beside_a_bad_rank() -> None:
    check_learning(run_loop(), "cuda:0 with plans")


def test_the_loop_resumes_from_its_checkpoint(tmp_path: Path) -> None:
    first, second = (run_loop("attackers", "cpu", str(tmp_path / "loop.pt")) for _ in range(2))
    assert second.startswith("step 25:")
    assert check_learning(second, "cpu") < check_learning(first, "cpu") / 100


@pytest.mark.skipif(not shutil.which("mpirun"), reason="needs Open MPI")
def test_the_loop_runs_under_mpirun() -> None:
    command = [
        "mpirun",
        "--allow-run-as-root",
        "--oversubscribe",
        "--bind-to",
        "none",
        "-np",
        str(N),
    ]
    command += ["env", f"MASTER_PORT={free_port()}", LOOP, "faults", "cpu"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * LIMIT, check=False)
    assert done.returncode == 0, done.stderr
    check_learning(done.stdout, "cpu")


def test_the_loop_meets_again_on_the_store_of_an_earlier_attempt(tmp_path: Path) -> None:
    """The first attempt trains too, and then fails."""
    script = '"$0" faults cpu && { test -e "$1/$RANK" || ! touch "$1/$RANK"; }'
    script = f'{script} || {{ until [ $(ls "$1" | wc -l) = {N} ]; do sleep 0.1; done; false; }}'
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={N}"]
    command += ["--max-restarts=1", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    command += ["--no-python", "sh", "-c", script, LOOP, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * LIMIT, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("on cpu, altered steps by rank: [0, 0, 21]") == 2
