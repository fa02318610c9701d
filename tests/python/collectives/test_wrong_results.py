# SPDX-License-Identifier: MIT
"""Direct calls test their results: a damaged one raises, and a healthy one never does."""

import logging
from itertools import product

import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl import functional
from byzccl.attack import DefectiveCollectives
from ranks import on_ranks

N, D = 4, 4096
RULE = "krum(f=0)"


def vector(rank: int, d: int = D) -> torch.Tensor:
    return torch.randn(d, generator=torch.Generator().manual_seed(rank))


def in_place(x, **options):
    byzccl.all_reduce(x, RULE, **options)
    return x


def asynchronous(x, **options):
    byzccl.all_reduce(x, RULE, async_op=True, **options).wait()
    return x


def operator(x, **options):
    return torch.ops.byzccl.all_reduce(x, RULE, dist.group.WORLD.group_name, **options)


def awaited_operator(x, **options):
    return torch.ops._c10d_functional.wait_tensor(operator(x, async_op=True, **options))


def with_report(x, **options):
    return functional.all_reduce_with_report(x, RULE, **options)[0]


@pytest.mark.quick
@on_ranks(N)
def test_a_damaged_result_raises_on_all_ranks_and_the_next_call_works(rank):
    calls = in_place, asynchronous, operator, awaited_operator, with_report
    with DefectiveCollectives(0, ["byzccl"], kind="bit_in_result") as link:
        for algorithm, call in product(("sharded", "sketched"), calls):
            seed = {"sketch_seed": 1} if algorithm == "sketched" else {}
            x, link.rate = vector(rank), float(rank == 1)
            with pytest.raises(byzccl.WrongResultError, match="doctor --selftest"):
                call(x, algorithm=algorithm, **seed)
            assert x.isnan().all() == (call in (in_place, asynchronous))
            link.rate = 0
            result = call(vector(rank), algorithm=algorithm, **seed)
            assert any(torch.equal(result, vector(other)) for other in range(N))


@on_ranks(N)
def test_a_communicator_tests_each_of_its_collectives(rank):
    def exchange(x):
        begun = communicator.begin("mean")
        for bucket in x.chunk(2):
            begun.add(bucket)
        return begun.finish()

    calls = (
        lambda x: communicator.all_reduce(x, RULE),
        lambda x: communicator.reduce(x, "mean", 2),
        lambda x: communicator.reduce_scatter(torch.empty(D // N), x, "mean"),
        exchange,
    )
    with DefectiveCollectives(0, ["byzccl"], kind="nan") as link:
        communicator = byzccl.Communicator(algorithm="sketched")
        for call in calls:
            assert call(vector(rank)).report().check.finding == "correct"
            link.rate = 1
            with pytest.raises(byzccl.WrongResultError, match="not finite"):
                call(vector(rank)).wait()
            link.rate = 0


@on_ranks(N)
def test_the_backend_tests_its_sums(rank):
    # The backend's links cannot be damaged, but its test shows in the bytes of a mismatch.
    options = byzccl.Options("median", assume_gradients=True, integrity=None if rank else "none")
    group = dist.new_group(backend="byzccl", pg_options=options)
    with pytest.raises(byzccl.MismatchError, match=r"check of results: .* the default from ranks"):
        dist.all_reduce(vector(rank), group=group)


@on_ranks(N)
def test_integrity_replaces_the_test_and_an_observer_only_reports(rank):
    with DefectiveCollectives(0, ["byzccl"], kind="bit_in_result") as link:
        link.rate = float(rank == 1)
        untested = byzccl.all_reduce(vector(rank), RULE, async_op=True, integrity="none")
        assert untested.report().check.finding == "not_checked"
        observed = byzccl.all_reduce(x := vector(rank), RULE, async_op=True, enforce=False)
        assert observed.report().check.finding == "results_differ" and not x.isnan().all()


@on_ranks(N)
def test_a_small_error_is_returned_with_a_warning(rank):
    said = []
    handler = logging.Handler()
    handler.emit = lambda record: said.append(record.getMessage())
    logging.getLogger("byzccl").addHandler(handler)
    with DefectiveCollectives(float(rank == 1), ["byzccl"], kind="tail"):
        work = byzccl.all_reduce(x := vector(rank), "mean", async_op=True, algorithm="sketched")
        assert work.report().check.finding == "wrong" and x.isfinite().all()
    assert any("direct-result-wrong" in text for text in said) == (rank == 0)


@pytest.mark.parametrize("algorithm", ["sharded", "ring", "sketched"])
@on_ranks(3, limit=120)
def test_healthy_calls_have_the_bits_of_untested_ones(rank, algorithm):
    seed = {"sketch_seed": 1} if algorithm == "sketched" else {}
    tested = byzccl.Communicator(algorithm=algorithm, **seed)
    untested = byzccl.Communicator(algorithm=algorithm, integrity="none", **seed)
    rules = "mean", "clipped_mean(f=1,centered=1)", "arc+nnm+geometric_median(f=1)"
    for dtype, rule in product(
        (torch.float16, torch.bfloat16, torch.float32, torch.float64), rules
    ):
        info, x = torch.finfo(dtype), vector(rank, 2100).double()
        unit = x / x.abs().max()
        inputs = [x[:0], x[:1], 0 * x, unit * info.max, unit.abs() * info.max, x * info.max**0.5]
        inputs += [x * info.tiny, x * info.tiny**0.5, x * 1e3**rank]
        inputs += [x.index_fill(0, torch.tensor(7), value) for value in (torch.inf, torch.nan)]
        inputs.append(x * (torch.inf if rank == 0 else 1))
        for given in inputs:
            result, wanted = given.to(dtype, copy=True), given.to(dtype, copy=True)
            assert not tested.all_reduce(result, rule).report().check.wrong
            untested.all_reduce(wanted, rule).wait()
            torch.testing.assert_close(result, wanted, rtol=0, atol=0, equal_nan=True)
