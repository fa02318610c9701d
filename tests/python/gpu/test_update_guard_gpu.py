# SPDX-License-Identifier: MIT
"""The update is guarded on the device, without a wait of the host, and also in a graph."""

import pytest
import torch
from job_kinds import Ddp
from lasting_nan import Job, check_isolation, means_of_huge_gradients
from single_faults import check_single_fault

import byzccl
from byzccl import _C
from gpu import DDP_WARM_UP, NEEDS_NCCL, by_itself, held_stream, on_gpus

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


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@pytest.mark.parametrize("against", ["faults", "attackers"])
def test_a_gradient_that_stays_non_finite_costs_no_other(kind, against):
    on_gpus(3, lambda _: check_isolation(kind, against, "cuda"), nccl=True, limit=400)


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
def test_finite_gradients_whose_distances_overflow_pass(kind):
    assert on_gpus(3, lambda _: all(means_of_huge_gradients(kind, "cuda")), nccl=True) == [True] * 3


@pytest.mark.parametrize("has_lasting_nan", [False, True])
def test_each_update_beside_the_replays_of_the_passes_is_counted(has_lasting_nan):
    def body(rank):
        with torch.cuda.stream(torch.cuda.Stream()):
            job, graph = Job("DDP", "cuda", against="faults"), torch.cuda.CUDAGraph()
            job.net.factor = float(not has_lasting_nan)
            layers = [*job.net.first.parameters()], [*job.net.last.parameters()]
            optimizers = [torch.optim.SGD(each, 0.1, foreach=False) for each in layers]
            x, factor = torch.full((4, 8), 1 + rank / 10).cuda(), torch.ones((), device="cuda")

            def passes():
                job.net.zero_grad(set_to_none=False)
                (job.model(x).square().mean() * factor).backward()

            def update():
                for each in optimizers:
                    each.step()

            for _ in range(DDP_WARM_UP):
                passes()
                update()
            before = job.robust.metrics()["byzccl/non_finite_updates"]
            with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
                passes()
            for value in torch.nan, torch.nan, 1, torch.nan, 1:
                factor.fill_(value)
                graph.replay()
                update()
                assert job.net.first.weight.grad.any() == (value == 1)
            assert job.net.gate.grad.isnan().all() == has_lasting_nan
            assert job.robust.metrics()["byzccl/non_finite_updates"] == before + 3
            graph.reset()

    on_gpus(3, body, limit=400)


def test_the_guard_reads_the_flag_of_a_scaler_on_the_device():
    def body():
        guard = _C.UpdateGuard()
        for found_inf in 1.0, 0.0:
            gradient = torch.full((3,), torch.inf).cuda()
            guard.apply([gradient], True, True, torch.tensor(found_inf).cuda())
            assert gradient.any() == found_inf and guard.counts().non_finite == 1 - found_inf

    by_itself(body)


def test_an_update_begins_on_each_device_with_its_first_gradient_there():
    def body():
        guard = _C.UpdateGuard()
        for _ in range(3):
            guard.apply([torch.ones(3)], enforce=True, begins_update=True)
            for _ in range(2):
                guard.apply([torch.full((3,), torch.nan).cuda()], enforce=True, begins_update=False)
        torch.cuda.synchronize()
        assert (guard.counts().non_finite, guard.counts().run) == (3, 3)

    by_itself(body)
