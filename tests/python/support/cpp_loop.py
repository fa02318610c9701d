# SPDX-License-Identifier: MIT
"""Runs the C++ training loops of docs/examples/cpp_loop."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ranks import free_port

LOOP = Path(__file__).resolve().parents[3] / "build/cpp_loop/cpp_loop"
GPT = LOOP.with_name("cpp_gpt")
TEXT = LOOP.parents[2] / "LICENSE"
NEEDS_LOOP, NEEDS_GPT = (
    pytest.mark.skipif(
        not each.exists() and os.environ.get("CI") != "true",
        reason=f"needs the CMake target {each.name}",
    )
    for each in (LOOP, GPT)
)


def torchrun(n, restarts=0):
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={n}"]
    command += ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    return [*command, f"--max-restarts={restarts}", "--no-python"]


def mpirun(n):
    command = ["mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none"]
    return [*command, "-np", str(n), "env", f"MASTER_PORT={free_port()}"]


def run_loop(launcher, *arguments, status=0, program=LOOP):
    """Returns all that the job has printed."""
    done = subprocess.run(
        [*launcher, program, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == status, done.stdout
    return done.stdout


def loss_in(output):
    return float(re.search(r"loss after \d+ steps: (\S+)", output)[1])


def accuracy_in(output):
    return float(re.search(r"accuracy after \d+ steps: (\S+)", output)[1])
