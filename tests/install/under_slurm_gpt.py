# SPDX-License-Identifier: MIT
"""The C++ GPT, built against the installed package, trains on two nodes under srun."""

import re
import shutil
import zipfile

import pytest

from installed import ROOT, run
from test_cmake import configure

STEPS = 150
TEXT = ROOT / "docs/rules.md"


@pytest.fixture(scope="module")
def train(prefix, slurm, tmp_path_factory):
    folder = tmp_path_factory.mktemp("gpt")
    configure(prefix, folder, project=ROOT / "docs/examples/cpp_loop")
    run("cmake", "--build", folder / "build", "--target", "cpp_gpt")

    def start(*arguments, steps=STEPS):
        command = [folder / "build/cpp_gpt", TEXT, f"--steps={steps}", *arguments]
        srun = ["srun", "--nodes=2", "--ntasks-per-node=2", "--kill-on-bad-exit"]
        done = slurm.run(*srun, *command, limit=900, OMP_NUM_THREADS=1)
        assert done.returncode == 0, done.stdout
        return done.stdout

    return start


def loss_in(output):
    return float(re.search(rf"loss after {STEPS} steps: (\S+)", output)[1])


def codes_in(output):
    return set(re.findall(r"\[([a-z-]+)\]", output)) - {"late-rank"}


def tensors_in(folder):
    """Returns the bytes of the weights and all state. An optimizer saves its own in any order."""
    with zipfile.ZipFile(folder / f"step-{STEPS}.pt") as archive:
        return sorted(archive.read(name) for name in archive.namelist() if "/data/" in name)


@pytest.fixture(scope="module")
def float32_loss(train):
    loss = loss_in(train("--dtype=float32"))
    assert loss < 2.7  # The frequencies of the bytes alone give more than 3.
    return loss


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_16_bits_reach_the_loss_of_float32_and_resume_alike(train, float32_loss, dtype, tmp_path):
    whole, resumed = tmp_path / "whole", tmp_path / "resumed"
    output = train(f"--dtype={dtype}", f"--folder={whole}")
    assert loss_in(output) == pytest.approx(float32_loss, abs=0.03)
    assert not codes_in(output), output

    shutil.copytree(whole, resumed)
    (resumed / f"step-{STEPS}.pt").unlink()
    assert "resumed from" in train(f"--dtype={dtype}", f"--folder={resumed}")
    assert tensors_in(resumed) == tensors_in(whole) != []


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_a_faulty_device_is_named_with_its_node(train, float32_loss, dtype):
    output = train(f"--dtype={dtype}", "--faulty-rank=3")
    assert re.findall(r"rank (\d+) is faulty", output) == ["3"]
    assert re.search(r"rank 3 \(node2.*\) has a faulty device", output)
    assert loss_in(output) == pytest.approx(float32_loss, abs=0.1)
