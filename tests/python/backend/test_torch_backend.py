# SPDX-License-Identifier: MIT
"""Runs some of PyTorch's torch.distributed tests on the backend "byzccl" with the rule `mean`.

`make torch-suite` runs all of them.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

NAMES = [
    "test_DistributedDataParallelCPU",
    "test_all_gather_coalesced_group",
    "test_all_reduce_group_sum",
    "test_all_reduce_sum_async",
    "test_batch_isend_irecv_gloo_tags",
    "test_broadcast_group",
    "test_gather_group",
    "test_irecv",
    "test_reduce_group_sum",
    "test_scatter_object_list",
    "test_send_recv_any_source",
    "test_sparse_all_reduce_sum",
]


@pytest.mark.nightly
def test_torchs_own_tests_pass():
    done = subprocess.run(
        [sys.executable, Path(__file__).parents[1] / "support" / "torch_backend.py", *NAMES],
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    assert json.loads(done.stdout.splitlines()[-1]) == dict.fromkeys(NAMES, "passed")
    assert done.returncode == 0
