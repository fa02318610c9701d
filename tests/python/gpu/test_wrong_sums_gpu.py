# SPDX-License-Identifier: MIT
"""A wrong sum of NCCL is discarded on the device, also in the replay of a graph."""

import pytest
import torch

from bad_link import FAULTS, N, check_that_only_the_damaged_step_is_lost, trainer
from gpu import DDP_WARM_UP, NEEDS_NCCL, on_gpus
from shards import gradients

pytestmark = NEEDS_NCCL


@pytest.mark.parametrize(
    ("wrapper", "options", "kinds"),
    [
        ("ddp", {}, ["nan", "bit_in_result"]),
        ("ddp", {"planned": False}, ["bit", "nan_in_result"]),
        ("ddp", {"ranks_per_voter": 2}, ["bit_in_result"]),
        ("fsdp", {}, ["bit", "nan_in_result"]),
        ("hsdp", {}, ["nan_in_result"]),
    ],
    ids=["ddp", "unplanned", "voters", "fsdp", "hsdp"],
)
def test_only_the_damaged_step_is_lost(wrapper, options, kinds):
    def body(rank):
        check_that_only_the_damaged_step_is_lost(kinds, wrapper, "cuda", FAULTS | options)

    on_gpus(N, body, nccl=True)


@pytest.mark.parametrize(("wrapper", "kind"), [("ddp", "bit_in_result"), ("fsdp", "nan")])
def test_each_replay_of_a_graph_is_checked(wrapper, kind, monkeypatch):
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "0")

    def body(rank):
        stream, graph = torch.cuda.Stream(), torch.cuda.CUDAGraph()
        with torch.cuda.stream(stream), trainer(kind, wrapper, "cuda", **FAULTS) as job:
            for _ in range(DDP_WARM_UP if wrapper == "ddp" else 3):
                right = job.gradient()
            with torch.cuda.graph(graph, stream=stream):
                job.backward(is_damaged=True)
            groups = 1 if wrapper == "ddp" else 3
            for replays in (1, 2):
                graph.replay()
                assert not gradients(job.model).any()
                assert job.sums() == (replays * groups,) * 2
            graph.reset()
            torch.testing.assert_close(job.gradient(), right)

    on_gpus(3, body, nccl=True)


def test_a_discarded_result_does_not_become_the_previous_output():
    def body(rank):
        with trainer(
            "nan_in_result", "ddp", "cuda", rule="centered_clipping(tau=0.01)", **FAULTS
        ) as job:
            job.backward()
            job.backward()
            before = [each.clone() for _, each in job.robust._hook.previous_outputs()]
            assert not job.gradient(is_damaged=True).any() and all(each.any() for each in before)
            after = [each for _, each in job.robust._hook.previous_outputs()]
            assert before and all(map(torch.equal, before, after))
            job.backward()
            assert not torch.equal(before[0], job.robust._hook.previous_outputs()[0][1])

    on_gpus(3, body, nccl=True)
