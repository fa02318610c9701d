# SPDX-License-Identifier: MIT
"""The collectives run between the CUDA graphs of torch.compile, or are refused."""

import pytest
import torch
import torch._inductor.config
from torch._dynamo.utils import counters

from byzccl import functional
from gpu import NEEDS_NCCL, NEEDS_REAL_GPU, on_gpus

pytestmark = NEEDS_NCCL


def step(x):
    whole = functional.all_reduce(x * 2, "mean") + 1
    reported, weights, _ = functional.all_reduce_with_report(whole * 3, "mean")
    return functional.reduce_scatter(reported * weights.sum().float(), "mean") - 1


@NEEDS_REAL_GPU
def test_reduce_overhead_replays_its_graphs_around_each_collective():
    def body(rank):
        torch._inductor.config.compile_threads = 1
        compiled = torch.compile(step, mode="reduce-overhead", fullgraph=True)
        for number in range(5):
            torch.compiler.cudagraph_mark_step_begin()
            result = compiled(torch.full((100_000,), float(rank + number), device="cuda"))
            assert result.eq(3 * (2 * number + 2) - 1).all()
        assert counters["inductor"]["cudagraph_skips"] == 0
        assert torch._inductor.cudagraph_trees.get_manager(result.device.index, False).roots

    on_gpus(2, body, limit=300)


@pytest.mark.parametrize(
    "how",
    [{"backend": "cudagraphs"}, {"options": {"triton.cudagraphs": True, "graph_partition": False}}],
    ids=["the backend cudagraphs", "without partitions"],
)
def test_a_compiler_that_would_capture_a_collective_is_refused(how):
    def body(_):
        with pytest.raises(RuntimeError, match="must run between the compiler's CUDA graphs"):
            torch.compile(step, fullgraph=True, **how)(torch.ones(8).cuda())

    on_gpus(1, body)
