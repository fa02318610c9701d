# SPDX-License-Identifier: MIT
"""The update is guarded on the device, without a wait of the host, and also in a graph."""

import pytest
import torch
from job_kinds import Ddp
from single_faults import check_single_fault

import byzccl
from gpu import NEEDS_NCCL, held_stream, on_gpus

pytestmark = NEEDS_NCCL


def test_the_guard_waits_for_nothing_and_each_replay_is_guarded():
    def body(rank):
        robust = byzccl.robustify((job := Ddp("cuda")).model, against="faults")
        job.optimizer = torch.optim.SGD(job.net.parameters(), 0.1)
        job.train(2)
        (weight, bias), graph = job.net[0].parameters(), torch.cuda.CUDAGraph()
        with held_stream():
            job.update()
        job.passes()
        with torch.cuda.graph(graph):
            job.update()
        for value, count in (torch.inf, 1), (1, 1), (torch.nan, 2):
            weight.grad.fill_(1)[3, 3] = value
            before = weight.clone(), bias.clone()
            graph.replay()
            assert torch.equal(before[0], weight) == (value != 1)
            assert not torch.equal(before[1], bias)
            assert robust.metrics()["byzccl/non_finite_updates"] == count

    on_gpus(1, body, nccl=True)


@pytest.mark.parametrize(
    ("kind", "site", "is_nan"),
    [("Fsdp", "message", True), ("Fsdp", "parameter", False), ("Ddp", "reduced", True)],
)
def test_a_job_survives_one_fault_or_stops(kind, site, is_nan):
    on_gpus(3, lambda _: check_single_fault(kind, site, is_nan, "cuda"), nccl=True, limit=400)
