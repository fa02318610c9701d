# SPDX-License-Identifier: MIT
"""PyTorch's own DDP tests pass when every DDP is robustified with `mean`.

These are all tests in torch 2.11's distributed_test that build a DDP and need no GPU, except two
that register their own hook, since DDP allows only one:
test_accumulate_gradients_no_sync_allreduce_hook and
test_accumulate_gradients_no_sync_allreduce_with_then_hook.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

# Two of them copy and pickle the DDP.
NAMES = [
    "test_DistributedDataParallelCPU",
    "test_DistributedDataParallelCPU_grad_is_view",
    "test_accumulate_gradients_no_sync",
    "test_accumulate_gradients_no_sync_grad_is_view",
    "test_ddp_create_graph",
    "test_ddp_logging_data_cpu",
    "test_grads_same_across_ranks_with_no_sync",
    "test_static_graph_api_cpu",
]


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    program = Path(__file__).parents[1] / "support" / "torch_ddp.py"
    environment = os.environ | {
        "BACKEND": "gloo",
        "WORLD_SIZE": "3",
        "TEMP_DIR": str(tmp_path_factory.mktemp("torch_ddp")),
    }
    done = subprocess.run(
        [sys.executable, program, *NAMES],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
        timeout=900,
        check=True,
    )
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("name", NAMES)
def test_of_pytorch(results, name):
    assert isinstance(results[name], int), results[name]
    assert results[name] > 0  # the number of DDP models that were robustified
