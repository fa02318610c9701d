# SPDX-License-Identifier: MIT
"""Programs choose a device that works, also with what `make demo` and `make test` leave."""

import os
import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
import torch

import byzccl
from gpu import LIMIT, NEEDS_EMULATOR
from ranks import free_port, run

ROOT = Path(__file__).resolve().parents[3]
NO_CUDA = "ranks use the CPU, because this byzccl has no CUDA support"

pytestmark = NEEDS_EMULATOR


def output_of(*command, **variables):
    environment = {k: x for k, x in os.environ.items() if not k.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, *map(str, command)],
        cwd=ROOT,
        env=environment | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=3 * LIMIT,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.fixture(scope="module")
def torchrun():
    """Starts ranks that lack the emulator's CUDA part of byzccl."""
    variables = {"TORCH_ON_CPU_CUDA_PART": os.environ["TORCH_ON_CPU_OPERATORS"]}
    program = "import byzccl, torch; print(torch.cuda.is_available(), byzccl.supports_cuda())"
    has_gpus, has_cuda = output_of("-c", program, **variables).split()[-2:]
    assert has_gpus == "True"
    if has_cuda == "True":
        pytest.skip("needs a byzccl built without CUDA")

    def start(n, *command):
        launcher = ["-m", "torch.distributed.run", f"--nproc-per-node={n}"]
        launcher += ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        return output_of(*launcher, *command, **variables)

    return start


def test_the_tests_for_the_cpu_hide_the_gpus():
    """Beside a GPU, a backward pass in the first file breaks the forks of the tests after it."""
    tests = [
        "health/test_finite_values.py",
        "ddp/test_ddp.py::test_state_dict",
        "api/test_options.py::"
        "test_without_enforce_the_result_is_the_mean_and_the_report_names_the_outlier[ring]",
    ]
    arguments = ["-q", "-p", "no:cacheprovider", "-m", "not slow and not nightly"]
    said = output_of("-m", "pytest", *arguments, *(f"tests/python/{each}" for each in tests))
    assert " passed" in said and not re.search(r"\d+ skipped", said)


def test_train_gpt_chooses_the_cpu(torchrun):
    said = torchrun(3, "docs/examples/train_gpt.py", "--fault=spike", "--steps=12", "--batch=4")
    assert NO_CUDA in said and "suspects: rank 1 " in said


def test_train_gpu_chooses_the_cpu(torchrun, tmp_path):
    said = torchrun(3, "docs/examples/train_gpu.py", "--fsdp", "--steps=4", f"--out={tmp_path}")
    assert NO_CUDA in said and "step 4: loss" in said


def test_the_cpp_loop_chooses_the_cpu(torchrun):
    libraries = f"{os.environ['LD_PRELOAD']}:{os.environ['TORCH_ON_CPU_WITHOUT_PYTHON']}"
    loop = "build/cpp_loop/cpp_loop", "--steps=5"
    said = torchrun(3, "--no-python", "env", f"LD_PRELOAD={libraries}", *loop)
    assert said.count(NO_CUDA) == 1 and "on cpu, altered" in said


def loop_with_gpus(visible, count, **variables):
    """Runs three ranks of which each sees `count` GPUs. The shell expands `visible`."""
    script = f'CUDA_VISIBLE_DEVICES={visible} CUDA_ON_CPU_DEVICES={count} exec "$@"'
    script = f"LD_PRELOAD=$LD_PRELOAD:$TORCH_ON_CPU_WITHOUT_PYTHON {script}"
    launcher = ["-m", "torch.distributed.run", "--nproc-per-node=3", "--no-python"]
    launcher += ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    loop = "build/cpp_loop/cpp_loop", "--steps=1", "--fault=none"
    return output_of(*launcher, "sh", "-c", script, "sh", *loop, **variables)


def test_the_cpp_loop_uses_the_one_gpu_that_each_rank_sees():
    said = loop_with_gpus("$LOCAL_RANK", 1)
    assert "trains on GPUs" in said and "on cuda:0" in said and "use the CPU" not in said


def test_the_cpp_loop_warns_if_the_ranks_outnumber_the_gpus():
    said = loop_with_gpus("0,1", 2)
    assert said.count("all ranks use the CPU, because rank 2 has no GPU of its own") == 1


def test_the_cpp_loop_shares_the_gpus_if_asked():
    said = loop_with_gpus("0,1", 2, BYZCCL_SHARE_GPUS="1")
    assert "trains on GPUs" in said and "on cuda:0" in said and "use the CPU" not in said


@pytest.mark.parametrize(
    ("gpus", "shares", "expected"),
    [(3, "", "cuda:0 cuda:1 cuda:2"), (2, "0", "cpu cpu cpu"), (2, "1", "cuda:0 cuda:1 cuda:0")],
)
def test_python_shares_the_gpus_only_if_asked(monkeypatch, gpus, shares, expected):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)

    def body(rank):
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), BYZCCL_SHARE_GPUS=shares)
        os.environ.update(WORLD_SIZE="3", LOCAL_WORLD_SIZE="3")
        with warnings.catch_warnings(record=True) as said:
            device = byzccl.choose_device()
        assert len(said) == (rank == 0 and device.type == "cpu")
        host = subprocess.getoutput("echo $NCCL_HOSTID")
        assert host == (f"byzccl-rank-{rank}" if shares == "1" else "")
        return str(device)

    assert " ".join(run(3, body, init=False)) == expected


def test_the_example_for_fsdp_stays_on_the_cpu(torchrun):
    assert "faulty: rank 4" in torchrun(5, "docs/examples/fsdp.py")
