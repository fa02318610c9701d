# SPDX-License-Identifier: MIT
"""The C++ training loop of docs/examples/cpp_loop, under torchrun."""

import os
import re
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


@pytest.mark.parametrize(
    ("arguments", "where"), [([], "cuda:0 with plans"), (["attackers", "cpu"], "cpu")]
)
def test_the_loop_learns_beside_a_bad_rank(arguments, where):
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={N}"]
    command += ["--master-addr=127.0.0.1", f"--master-port={free_port()}", "--no-python"]
    if EMULATED:
        libraries = os.environ["LD_PRELOAD"], os.environ["TORCH_ON_CPU_WITHOUT_PYTHON"]
        command += ["env", f"LD_PRELOAD={':'.join(libraries)}"]
    done = subprocess.run(
        [*command, LOOP, *arguments], capture_output=True, text=True, timeout=2 * LIMIT, check=False
    )
    assert done.returncode == 0, done.stderr
    first, *_, last = map(float, re.findall(r"loss (\S+)", done.stdout))
    assert last < first / 10, done.stdout
    assert f"on {where}, altered steps by rank: [0, 0, 21]" in done.stdout
