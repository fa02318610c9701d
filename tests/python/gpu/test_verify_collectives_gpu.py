# SPDX-License-Identifier: MIT
"""The verifier's check of collectives, on CUDA tensors."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import _coalescing_manager
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
import collective_calls as calls
import message_calls
from byzccl.attack import DefectiveCollectives
from collective_calls import check
from gpu import EMULATED, LIMIT, NEEDS_NCCL, held_stream, on_gpus, sized
from ranks import run
from verified import BAD

pytestmark = NEEDS_NCCL


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_every_form_of_a_healthy_collective_is_verified(dtype):
    on_gpus(3, lambda _: calls.check_healthy_forms("cuda", dtype), nccl=True)


@pytest.mark.parametrize("has_one_sign", [False, True])
def test_large_bfloat16_sums_of_all_gpus_are_verified(has_one_sign):
    """NCCL may let the switches add these (NVLS). Terms of one sign give the largest errors."""
    n = max(3, torch.cuda.device_count())

    def body(rank):
        torch.manual_seed(rank)
        x = torch.randn(sized(32 << 20, 2048) // n * n).to("cuda", torch.bfloat16)  # 64 MiB
        x = x.abs() if has_one_sign else x

        def work():
            shard = x.new_empty(len(x) // n)
            for op in dist.ReduceOp.SUM, dist.ReduceOp.AVG:
                dist.all_reduce(x.clone(), op)
                dist.reduce_scatter_tensor(shard, x, op)
            dist.all_gather_into_tensor(torch.empty_like(x), shard)

        wrong, verified, unverified = check(work)
        assert wrong is None and not unverified, (wrong and wrong.reason, unverified)
        assert verified == {"all_reduce": 2 * n, "reduce_scatter": 2 * n, "all_gather": n}
        with DefectiveCollectives(rank == BAD, "all_reduce", kind="scale"):
            wrong, *_ = check(lambda: dist.all_reduce(x))
        assert (wrong.name, wrong.job_ranks) == ("all_reduce", [BAD])

    on_gpus(n, body, nccl=True)


def test_every_kind_of_fault_is_found():
    on_gpus(3, lambda _: calls.check_faulty_forms("cuda"), nccl=True)


@pytest.mark.parametrize(
    ("n", "kinds", "options"),
    [
        (3, calls.KINDS, {"planned": True}),
        (3, ["tail"], {}),
        (6, ["tail"], {"planned": True, "ranks_per_voter": 2}),
    ],
)
def test_byzccls_own_sums_are_verified(n, kinds, options):
    on_gpus(n, lambda _: calls.check_own_sums("cuda", kinds, **options))


def test_sends_and_receives_are_verified():
    on_gpus(3, lambda _: message_calls.check_forms("cuda"), nccl=True)


def test_gloo_is_verified_with_cuda_tensors():
    def verify(*names):
        for name in names:
            assert check(calls.forms("cuda")[name]) == (None, {name.split()[0]: 2}, {})

    on_gpus(2, lambda _: verify("all_reduce", "broadcast async", "reduce_scatter async"))
    # torch runs a program's callback for Gloo on device 0, so both ranks must use that one.
    run(2, lambda _: verify("all_reduce callback"), limit=LIMIT)


def test_calls_that_nccl_has_only_queued_are_no_errors():
    def body(rank):
        x, y = (torch.full((64,), rank + 1.0, device="cuda") for _ in range(2))

        def in_a_region():
            with _coalescing_manager(device=x.device):
                dist.broadcast(x, 1)

        def chained():
            dist.all_reduce(x, async_op=True)
            dist.all_reduce(x, async_op=True).wait()

        def awaiting_the_last():
            dist.all_reduce(x, async_op=True)
            dist.all_reduce(y, async_op=True).wait()

        is_old = calls.records_waits()
        for work, count, reasons in [
            (in_a_region, 0, ["coalescing"]) if is_old else (in_a_region, 2, []),
            (chained, 0, ["in flight"] if is_old else ["in flight", "not seen"]),
            (awaiting_the_last, 4, []) if is_old else (awaiting_the_last, 2, ["not seen"]),
        ]:
            wrong, verified, unverified = check(work)
            assert (wrong, sum(verified.values())) == (None, count)
            assert len(unverified) == len(reasons), unverified
            assert all(any(reason in each for each in unverified) for reason in reasons), unverified
        if EMULATED:  # NCCL itself may deadlock on this.
            calls.check_crossed_orders("cuda")

    on_gpus(2, body, nccl=True)


def test_the_host_waits_for_nothing_inside_a_step():
    def body(rank):
        communicator = byzccl.Communicator(device="cuda", algorithm="sketched", planned=True)
        x = torch.ones(999, device="cuda")

        def work():
            dist.all_reduce(x)
            dist.all_reduce(x, async_op=True).wait()
            communicator.all_reduce(x, "mean").wait()

        torch.cuda.synchronize()
        with torch.cuda.stream(torch.cuda.Stream()):
            for call in (work, work, held_stream()(work)):  # The first calls fill the caches.
                assert check(call) == (None, {"all_reduce": 4, "byzccl.all_reduce": 2}, {})

    on_gpus(2, body, nccl=True)


@pytest.mark.parametrize("is_robust", [False, True])
@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_the_gradients_of_a_job_are_verified(layout, is_robust):
    def body(rank):
        torch.manual_seed(0)
        model = torch.nn.Linear(16, 24).cuda()
        if layout == "ddp":
            model = DistributedDataParallel(model, gradient_as_bucket_view=True)
        else:
            fully_shard(model)
        torch.manual_seed(rank)
        name = "byzccl." * is_robust + ("all_reduce" if layout == "ddp" else "reduce_scatter")

        def step():
            model(torch.randn(8, 16, device="cuda")).square().mean().backward()

        with DefectiveCollectives(0, name.split(".")[0]) as link:
            if is_robust:
                robust = byzccl.robustify(model, against="faults")
            for _ in range(3):
                wrong, verified, unverified = check(step)
                assert (wrong, verified.get(name), unverified) == (None, 3, {}), unverified
            link.rate = rank == BAD
            wrong, *_ = check(step)
            # A robustified model checks its own sums, which the verifier only counts.
            assert robust.report().check.wrong if is_robust else wrong.name == name

    on_gpus(3, body, nccl=True)
