# SPDX-License-Identifier: MIT
"""Subgroups on GPUs, where only the devices know the weights of a step."""

import ctypes

import pytest
import torch

import byzccl
from bad_link import FAULTS, trainer, wrapped
from gpu import EMULATED, NEEDS_NCCL, on_gpus
from shards import gradients
from subgrouped import check_death, check_outlier, check_sums

pytestmark = NEEDS_NCCL


@pytest.fixture(autouse=True)
def small(monkeypatch):
    monkeypatch.setenv("BYZCCL_SUBGROUP_VOTERS", "3")
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "0")


@pytest.mark.parametrize(
    ("wrapper", "n", "options"),
    [("fsdp", 7, {}), ("ddp", 7, {}), ("hsdp", 12, {}), ("ddp", 12, {"ranks_per_voter": 2})],
    ids=["fsdp", "ddp", "hsdp", "voters"],
)
def test_the_sum_spans_all_ranks(wrapper, n, options):
    on_gpus(n, lambda _: check_sums(wrapper, "cuda", **options), nccl=True)


def test_an_outlier_reaches_the_log(tmp_path):
    on_gpus(
        7,
        lambda _: check_outlier("ddp", "cuda", tmp_path / "run.jsonl", compress="bf16"),
        nccl=True,
    )


def test_all_subgroups_blame_a_dead_rank():
    def body(rank):
        if EMULATED:
            ctypes.CDLL(None).torch_on_cpu_report_lost_peers()
        check_death("cuda", timeout=60)

    on_gpus(7, body, lost={6})


def test_plans_are_required_and_a_graph_can_capture_them():
    def body(rank):
        with pytest.raises(byzccl.InvalidArgument, match="only with planned"):
            byzccl.robustify(wrapped("ddp", "cuda"), planned=False, **FAULTS)
        stream, graph = torch.cuda.Stream(), torch.cuda.CUDAGraph()
        with torch.cuda.stream(stream), trainer("nan", "fsdp", "cuda", **FAULTS) as job:
            for _ in range(3):
                right = job.gradient()
            with torch.cuda.graph(graph, stream=stream):
                job.backward()
            graph.replay()
            torch.testing.assert_close(gradients(job.model), right)
            assert job.robust.report().check.finding == "correct"
            graph.reset()

    on_gpus(6, body, nccl=True)
