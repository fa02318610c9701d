# SPDX-License-Identifier: MIT
"""The verifier's check of collectives, over Gloo."""

import logging
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms import Join
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import byzccl
import byzccl.fsdp
import collective_calls as calls
from byzccl import _C
from byzccl.attack import DefectiveCollectives
from collective_calls import check
from ranks import listen, on_ranks, run
from verified import BAD, state_of
from views import entries_of

pytestmark = pytest.mark.fresh_ranks  # The tests replace torch's collectives.

LIMIT = 180


@pytest.mark.quick
@on_ranks(3, limit=LIMIT)
def test_every_form_of_a_healthy_collective_is_verified(rank):
    # Gloo's sequence numbers count these too, and then differ among the ranks.
    if rank < 2:
        (dist.recv if rank else dist.send)(torch.ones(1), 1 - rank)
    for dtype in (torch.float32, torch.bfloat16, torch.int64):
        calls.check_healthy_forms("cpu", dtype)
    calls.check_crossed_orders("cpu")


def test_every_kind_of_fault_is_found():
    run(3, lambda _: calls.check_faulty_forms("cpu"), limit=LIMIT)


@pytest.mark.parametrize(
    ("n", "kinds", "options"),
    [(3, calls.KINDS, {}), (3, ["tail"], {"planned": True}), (6, ["tail"], {"ranks_per_voter": 2})],
)
def test_byzccls_own_sums_are_verified(n, kinds, options):
    run(n, lambda _: calls.check_own_sums("cpu", kinds, **options), limit=LIMIT)


@on_ranks(3, limit=LIMIT)
def test_what_cannot_be_verified_is_counted_and_is_no_error(rank):
    def reduce(value, dtype=torch.float32, **options):
        return lambda: dist.all_reduce(torch.full((9,), value, dtype=dtype), **options)

    def unseen_by_rank_0():
        torch.autograd._enable_record_function(rank != 0)
        reduce(1)()
        torch.autograd._enable_record_function(True)

    x = torch.full((6,), float(rank))
    robust = dist.new_group(
        backend="byzccl", pg_options=byzccl.Options("median", assume_gradients=True)
    )
    for work, reason in [
        (reduce(torch.nan if rank else 1), "not finite"),
        (reduce(40_000, torch.float16), "overflowed"),
        (reduce(100, torch.int8), "overflowed"),
        (reduce(1e200, torch.float64), "overflowed"),
        (reduce(rank, op=dist.ReduceOp.MAX), "no sum"),
        (reduce(True, torch.bool), "no sum"),
        (lambda: dist.all_reduce(x.repeat(9999) ** 2, group=robust), "has a rule"),
        (lambda: byzccl.all_reduce(x**2, "median"), "no sum"),
        (lambda: dist.all_reduce(x.to_sparse()), "not dense"),
        (lambda: dist.all_gather([torch.empty(6)] * 3, x), "overlap"),
        (lambda: dist.all_gather(list(torch.empty(6, 3).T), x), "not contiguous"),
        (unseen_by_rank_0, "not all ranks"),
    ]:
        wrong, verified, unverified = check(work)
        assert wrong is None, wrong.reason
        assert not verified and [reason in each for each in unverified] == [True], unverified
    assert check(lambda: dist.all_reduce(torch.ones(0))) == (None, {"all_reduce": 3}, {})
    assert check(lambda: dist.broadcast(x, 1, robust)) == (None, {"broadcast": 3}, {})


@on_ranks(2, limit=LIMIT)
def test_a_result_that_the_program_has_changed_before_a_seen_wait_is_no_error():
    communicator = byzccl.Communicator(algorithm="sketched")
    x, y = torch.randn(64), torch.randn(32)

    def awaiting_the_last():
        first = communicator.all_reduce(x, "mean")
        communicator.all_reduce(y, "mean").wait()
        x.mul_(2)
        first.report()

    def waiting_in_a_thread():
        with ThreadPoolExecutor() as thread:
            thread.submit(dist.reduce_scatter_tensor(y, x, async_op=True).wait)
        y.copy_(x[:32])

    for work in (awaiting_the_last, waiting_in_a_thread):
        wrong, verified, unverified = check(work)
        assert wrong is None and (verified or unverified)


def test_a_rank_that_has_missed_an_exchange_learns_of_the_error_later():
    def body(rank):
        core, steps = _C.Verifier(1, 1 << 20, ""), []
        core.connect(dist.group.WORLD.get_group_store(), rank, 2)
        for step in range(7):
            core.begin_step(step)
            with DefectiveCollectives(step == 2):
                dist.all_reduce(torch.ones(64))
            if (rank, step) != (1, 3):
                steps += [wrong.step for wrong in core.collect(step, []).collectives]
            dist.barrier()
        return steps

    assert run(2, body, limit=LIMIT) == [[2], [2]]


@on_ranks(4, limit=LIMIT)
def test_a_fault_in_a_subgroup_is_reported_with_the_jobs_ranks(rank):
    group, _ = dist.new_subgroups_by_enumeration([[0, 2, 3], [1]])
    for bad, expected in (3, ("ranks 0, 2-3", [3])), (1, ("rank 1", [])):
        with DefectiveCollectives(rank == bad, kind="scale"):
            wrong, *_ = check(lambda: dist.all_reduce(torch.ones(100), group=group))
        assert (wrong.group, wrong.job_ranks) == expected and wrong.elements == 100


def parallel_model(layout):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 16))
    torch.manual_seed(dist.get_rank() * (layout != "tensor"))
    if layout == "ddp":
        return DistributedDataParallel(model)
    if layout == "tensor":
        plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
        return parallelize_module(model, init_device_mesh("cpu", (4,)), plan)
    if layout == "hsdp":
        return fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("a", "b")))
    return fully_shard(model)


def train_with_fault(model, optimizer, link):
    for step in range(29):  # Only an extra check can see the fault a second time.
        link.rate = dist.get_rank() == BAD and step >= 15
        optimizer.zero_grad()
        model(torch.randn(8, 16)).square().mean().backward()
        optimizer.step()


@pytest.mark.quick("robustify-faults1")
@pytest.mark.parametrize(
    ("form", "faults"),
    [
        (
            "verify",
            {
                "ddp": "all_reduce",
                "fsdp": "reduce_scatter",
                "hsdp": "all_reduce",
                "tensor": "all_reduce",
            },
        ),
        ("robustify", {"ddp": "byzccl", "fsdp": "byzccl", "hsdp": "byzccl"}),
        ("robustify", {"fsdp": "all_gather", "hsdp": "reduce_scatter"}),
    ],
)
def test_a_job_stops_at_a_wrong_collective_and_blames_no_host(form, faults, tmp_path):
    def train(layout, link):
        model, options = parallel_model(layout), {"on_fault": "raise", "exclude_file": hosts}
        optimizer = torch.optim.AdamW(model.parameters())
        if form == "verify":
            guard = byzccl.verify(10, **options)
        else:
            guard = byzccl.robustify(model, against="faults", verify_every=10, **options)
        with pytest.raises(byzccl.FaultyDeviceError, match="was wrong") as raised:
            train_with_fault(model, optimizer, link)
        assert raised.value.last_clean_step == 10, layout
        assert {each.outcome for each in guard.verdicts()} == {"collective"}
        assert guard.verified().collectives and not guard.verified().unverified_collectives
        if form == "verify":
            guard.close()

    def body(rank):
        for layout, collective in faults.items():
            with DefectiveCollectives(0, collective) as link:
                train(layout, link)

    hosts = tmp_path / "hosts"
    run(4, body, limit=LIMIT)
    assert not hosts.exists()


@on_ranks(3, limit=LIMIT)
def test_compressed_hooks_overflows_and_uneven_inputs_keep_their_bits_without_an_alarm():
    def train(way):
        model = parallel_model("ddp")
        if way == "power_sgd":
            state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
            model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        elif way != "join":
            model.register_comm_hook(None, default_hooks.fp16_compress_hook)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        scaler = torch.amp.GradScaler("cpu", 2.0**23, enabled=way == "scaler")
        with Join([model], enable=way == "join"):
            for _ in range(10 + dist.get_rank() * (way == "join")):
                optimizer.zero_grad()
                scaler.scale(model(torch.randn(8, 16)).square().mean()).backward()
                scaler.step(optimizer)
                scaler.update()
        assert scaler.get_scale() < 2.0**23
        return state_of(model)

    warnings = listen()
    for way in ("float16", "power_sgd", "scaler", "join"):
        plain = train(way)
        with byzccl.verify(1, may_differ="*" if way == "join" else ()) as verifier:
            assert train(way) == plain
        assert verifier.verified().collectives["all_reduce"] >= 9, way
        assert not verifier.verdicts() and not warnings, (way, warnings)


def test_a_job_whose_collectives_are_never_verified_is_told_once():
    def body(rank):
        warnings, weight = listen(), nn.Parameter(torch.ones(4))
        optimizer = torch.optim.SGD([weight])
        with byzccl.verify(1):
            for _ in range(12):
                weight.sin().sum().backward()
                dist.all_reduce(weight.grad.to_sparse())
                optimizer.step()
        return warnings

    (said,), others = run(2, body, limit=LIMIT)
    assert "no collective" in said and "not dense" in said and not others


def test_a_kind_of_call_that_is_never_verified_is_listed_beside_verified_ones():
    def body(rank):
        said, weight = listen(logging.INFO), nn.Parameter(torch.ones(4))
        optimizer = torch.optim.SGD([weight])
        with byzccl.verify(1):
            for _ in range(6):
                weight.sin().sum().backward()
                dist.all_reduce(weight.grad.to_sparse())
                dist.broadcast(weight.grad, 0)
                optimizer.step()
        return [line.partition("cover ")[2] for line in said if "calls of" in line]

    assert run(2, body, limit=LIMIT) == [["some calls of all_reduce."], []]


def test_a_sum_below_its_limit_for_rounding_is_listed_without_a_warning():
    def body(rank):
        warnings, said, weight = listen(), listen(logging.INFO), nn.Parameter(torch.ones(4))
        optimizer = torch.optim.SGD([weight])
        with byzccl.verify(1):
            for _ in range(8):
                weight.sin().sum().backward()
                dist.all_reduce(torch.full((64,), rank - 0.5).bfloat16())
                optimizer.step()
        return warnings, str(said).count("do not cover 16-bit sums")

    assert run(2, body, limit=LIMIT) == [([], 1), ([], 0)]


@pytest.mark.slow
def test_a_sum_beyond_only_the_statistical_limit_warns_and_stops_nothing(log):
    def body(rank):
        torch.manual_seed(rank)
        said, weight = listen(), nn.Parameter(torch.ones(4))
        optimizer = torch.optim.SGD([weight])
        with byzccl.verify(3, on_fault="raise", log=log) as verifier:
            for step in range(11):
                weight.sin().sum().backward()
                with DefectiveCollectives(rank == BAD and step > 4, "all_reduce", kind="zeros"):
                    dist.all_reduce(torch.randn(256).bfloat16())
                optimizer.step()
        assert not verifier.verdicts() and verifier.metrics()["byzccl/last_clean_step"] == 3
        return said

    (said,), *_ = run(12, body, limit=LIMIT)
    assert said.startswith("[wrong-collective] step 6") and "probably wrong" in said
    entries = entries_of(log)
    assert [x["event"] for x in entries if x.get("code") == "wrong-collective"] == ["warning"]
