# SPDX-License-Identifier: MIT
"""Reductions work under each of torch's allocators, which a process chooses when it loads torch."""

import os
import subprocess
import sys

import pytest
import torch

import byzccl
from gpu import LIMIT, NEEDS_NCCL, NEEDS_REAL_GPU, on_gpus

pytestmark = [NEEDS_NCCL, NEEDS_REAL_GPU]


def body(rank):
    communicator = byzccl.Communicator(device="cuda")
    ordinary = torch.empty(300_000, device="cuda")
    for x in (communicator.empty_like(ordinary), ordinary) * 2:
        communicator.all_reduce(x.fill_(rank), "mean").wait()
        assert x.eq(0.5).all()
        torch.cuda.empty_cache()
    communicator.close()


@pytest.mark.parametrize("setting", ["backend:cudaMallocAsync", "expandable_segments:True"])
def test_tensors_of_torch_and_of_empty_like_are_reduced(setting):
    variables = {"PYTORCH_CUDA_ALLOC_CONF": setting, "PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run(
        [sys.executable, __file__], env=os.environ | variables, check=True, timeout=2 * LIMIT
    )


if __name__ == "__main__":
    on_gpus(2, body)
