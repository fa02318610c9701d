# SPDX-License-Identifier: MIT
"""By default, direct calls on GPUs have plans and test their results."""

import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl import functional
from byzccl.attack import DefectiveCollectives
from gpu import NEEDS_NCCL, PATHS, check_path, held_stream, on_gpus, use_path

pytestmark = NEEDS_NCCL

N = 3
RULE = "guarded_mean(f=1)"


def vector(seed: int, d: int = 96) -> torch.Tensor:
    return torch.randn(d, generator=torch.Generator().manual_seed(seed)).cuda()


@pytest.mark.parametrize("path", PATHS)
def test_a_call_has_a_plan_unless_that_would_change_or_refuse_it(path):
    def calls(communicator, rank, history, step):
        """Yields whether each kind of call has a plan, its report and its result."""
        x = vector(rank + N * step) * (30 if rank == 2 else 1)
        exchange = communicator.begin(RULE)
        for bucket in (y := x.clone()).chunk(2):
            exchange.add(bucket)
        yield True, exchange.finish().report(), y
        yield True, communicator.all_reduce(y := x.clone(), RULE).report(), y
        for rule, keywords in (
            ("mean", {"participating": rank != 1 or step == 0}),
            ("mean", {"weights": 1.0 + rank + step}),
            (RULE, {"history_filter": history}),
            ("centered_clipping(tau=1)", {"previous": vector(step)}),
        ):
            yield False, communicator.all_reduce(y := x.clone(), rule, **keywords).report(), y

    def body(rank):
        options = use_path(path) | ({"sketch_seed": 1} if path == "sketched" else {})
        results = []
        for planned in (None, False):
            communicator = byzccl.Communicator(device="cuda", planned=planned, **options)
            history = byzccl.HistoryFilter(seed=1)
            steps = [list(calls(communicator, rank, history, step)) for step in range(2)]
            for has_plan, report, _ in steps[1]:
                assert report.planned == (has_plan and planned is None)
                assert report.check.finding in ("correct", "identical")
            check_path(path, steps[1][1][1])
            results.append(torch.stack([y for step in steps for _, _, y in step]))
            communicator.close()
        assert torch.equal(*results)

    on_gpus(N, body)


def test_a_repeated_call_of_any_form_does_not_wait_for_the_device():
    def step(x):
        name = dist.group.WORLD.group_name
        byzccl.all_reduce(x, RULE)
        begun = torch.ops.byzccl.all_reduce(x, RULE, name, async_op=True)
        return functional.reduce_scatter(torch.ops._c10d_functional.wait_tensor(begun), "median")

    def body(rank):
        x = vector(rank)
        wanted = step(x.clone())
        with held_stream():
            result = step(x)
        assert torch.equal(result, wanted)
        _, weights, status = functional.all_reduce_with_report(x * (1e6 if rank else 1), "mean")
        assert weights.is_cuda and status.is_cuda and weights.tolist() == [1 / N] * N

    on_gpus(N, body)


@pytest.mark.parametrize("planned", [None, False])
def test_a_wrong_sum_becomes_nan_and_ends_the_communicator(planned):
    def body(rank):
        options = {"against": "faults", "planned": planned}
        with DefectiveCollectives(0, ["byzccl"], kind="nan_in_result", min_elements=8000) as link:
            byzccl.all_reduce(x := vector(rank, 8192), **options)
            link.rate = float(rank == 1)
            with pytest.raises(byzccl.WrongResultError, match="different results"):
                byzccl.all_reduce(x, async_op=True, **options).report()
            assert x.isnan().all()
            with pytest.raises(byzccl.WrongResultError):
                byzccl.all_reduce(x, **options)
        byzccl.forget()
        assert functional.all_reduce(vector(rank), **options).isfinite().all()

    on_gpus(N, body)


def test_a_communicator_gives_up_its_plans_to_survive():
    def body(rank):
        communicator = byzccl.Communicator(device="cuda")
        communicator.survive()
        for _ in range(2):
            report = communicator.all_reduce(vector(rank), RULE).report()
        assert not report.planned

    on_gpus(N, body)
