# SPDX-License-Identifier: MIT
"""The GPT example and the doctor's self-test, with the variables that torchrun sets."""

import contextlib
import io
import os
import re
import runpy
import sys
from pathlib import Path

import pytest
import torch

from byzccl._cli.doctor import doctor, links, selftest, timing
from gpu import EMULATED, LIMIT, NEEDS_NCCL, sized
from ranks import free_port, run

N = 3
ROOT = Path(__file__).resolve().parents[3]

pytestmark = NEEDS_NCCL


def printed_by(main, limit=LIMIT):
    """Returns the output of rank 0."""
    port = str(free_port())

    def body(rank):
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), MASTER_ADDR="127.0.0.1")
        os.environ.update(WORLD_SIZE=str(N), LOCAL_WORLD_SIZE=str(N), MASTER_PORT=port)
        os.environ["BYZCCL_SHARE_GPUS"] = "1"
        with contextlib.redirect_stdout(io.StringIO()) as said:
            main()
        gpu = rank % torch.cuda.device_count()
        assert torch.cuda.max_memory_allocated(gpu) > 0, "it has not used this rank's GPU"
        return said.getvalue()

    return run(N, body, init=False, limit=limit)[0]


def train_gpt(*arguments):
    """Trains with a faulty rank 2, and returns the lines of the summary by their labels."""
    example = str(ROOT / "docs/examples/train_gpt.py")
    text = ROOT / "tests/python/support/training_text.txt"

    def main():
        sys.argv = [example, f"--text={text}", "--batch=4", "--faulty-rank=2", *arguments]
        runpy.run_path(example, run_name="__main__")

    summary = printed_by(main, 2 * LIMIT).split("validation ")[1]
    return dict(line.split(": ", 1) for line in summary.splitlines())


def test_train_gpt_names_an_outlier_and_confirms_it_by_a_probe():
    summary = train_gpt("--fault=spike", "--steps=12", "--probe-every=100")
    assert float(summary["loss"].split()[0]) < 5  # An untrained model has 5.5.
    named = r"rank 2 \(.*\) is [^;]* deviates most in blocks.1.mlp.1.weight"
    assert re.fullmatch(named, summary["suspects"])
    assert re.fullmatch(r"rank 2 \(.*\)", summary["faulty devices"])


def test_train_gpt_names_a_device_whose_gradient_is_never_an_outlier():
    summary = train_gpt("--fault=device", "--steps=5", "--probe-every=2")
    assert re.fullmatch(r"rank 2 \(.*\)", summary["faulty devices"])
    assert summary["suspects"] == "none"


@pytest.mark.skipif(torch.cuda.device_count() < N, reason=f"needs {N} GPUs")
def test_the_selftest_passes_on_every_path(monkeypatch):
    monkeypatch.setattr(selftest, "SIZES", sized(selftest.SIZES, (1, 300)))
    monkeypatch.setattr(timing, "BYTES", sized(timing.BYTES, (1000,)))
    for sizes in (links.BYTES, links.PAIR_BYTES):
        monkeypatch.setitem(sizes, "cuda", sized(sizes["cuda"], [1024]))
    monkeypatch.setitem(timing.CALLS, "cuda", sized(20, 1))

    def main():
        status = doctor.main(False, selftest=True, out=None)
        assert status == 0, sys.stdout.getvalue()

    said = printed_by(main, 4 * LIMIT)
    assert "Nothing is broken" in said and "NCCL's sum" in said
    assert re.search(r"NCCL .* 3 of 3 pairs", said)
    assert all(f"cpu and cuda:{rank}" in said for rank in range(N))
    assert not EMULATED or said.count("by fused kernels") == N
