# SPDX-License-Identifier: MIT
"""Tests which calls the torch.distributed backend "byzccl" makes robust, and their results."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed import ReduceOp

import byzccl
from ranks import on_ranks

N = 4
RULE = "medoid(f=1)"


def rows(d: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Returns the ranks' tensors. The last one is NaN."""
    x = torch.randn(N, d, generator=torch.Generator().manual_seed(d)).to(dtype)
    x[-1] = torch.nan
    return x


def robust_group(rule: str | None = RULE, min_numel: int = 1) -> dist.ProcessGroup:
    return dist.new_group(backend="byzccl", pg_options=byzccl.Options(rule, min_numel=min_numel))


@pytest.mark.quick("dtype0")
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16, torch.float64])
@on_ranks(N)
def test_sums_are_those_of_the_rule(rank, dtype):
    x = rows(40, dtype)
    average = byzccl.aggregate(x, RULE)
    group = robust_group()
    for op, wanted in ((ReduceOp.SUM, average * N), (ReduceOp.AVG, average)):
        mine = x[rank].clone()
        assert dist.all_reduce(mine, op, group) is None
        assert torch.equal(mine, wanted), op

        mine = x[rank].clone()
        dist.reduce(mine, 2, op, group)
        assert rank != 2 or torch.equal(mine, wanted), op

        mine = torch.empty(10, dtype=dtype)
        dist.reduce_scatter_tensor(mine, x[rank].clone(), op, group)
        assert torch.equal(mine, wanted[10 * rank : 10 * (rank + 1)]), op


@on_ranks(N)
def test_premultiplied_sums(rank):
    """Among torch's backends only NCCL has these. FSDP2 uses them if a divide factor is set."""
    x = rows(40)
    group = robust_group()
    for factor in (0.5, torch.tensor([0.5])):
        op = dist._make_nccl_premul_sum(factor)
        wanted = byzccl.aggregate(x * 0.5, RULE) * N
        mine = x[rank].clone()
        dist.all_reduce(mine, op, group)
        assert torch.equal(mine, wanted)
        mine, source = torch.empty(10), x[rank].clone()
        dist.reduce_scatter_tensor(mine, source, op, group)
        assert torch.equal(mine, wanted[10 * rank : 10 * (rank + 1)])
        assert torch.equal(source, x[rank]) or rank == N - 1  # a reduce-scatter keeps its input


@on_ranks(N)
def test_a_call_with_several_tensors_selects_once(rank):
    """Rank 3 is faulty only in the first tensor, but is also excluded from the second."""
    first, second = rows(24), torch.arange(8.0) + torch.tensor([[0.0], [1], [2], [3]])
    choice = byzccl.explain(torch.cat([first, second], dim=1), RULE).weights.argmax()
    group = robust_group()
    mine = [first[rank].clone(), second[rank].clone()]
    dist.all_reduce_coalesced(mine, group=group)
    assert torch.equal(mine[0], N * first[choice]) and torch.equal(mine[1], N * second[choice])

    mine = [torch.empty(6), torch.empty(2)]
    with dist._coalescing_manager(group):
        for output, x in zip(mine, (first, second), strict=True):
            dist.reduce_scatter_tensor(output, x[rank].clone(), group=group)
    for output, x in zip(mine, (first, second), strict=True):
        assert torch.equal(output, N * x[choice].view(N, -1)[rank])


@pytest.mark.parametrize("sizes", [(5, 5, 5, 5), (1, 7, 2, 3)])
@on_ranks(N)
def test_reduce_scatter_of_lists(rank, sizes):
    x = rows(sum(sizes))
    wanted = (byzccl.aggregate(x, RULE) * N).split(sizes)
    group = robust_group()
    mine = torch.empty(sizes[rank])
    dist.reduce_scatter(mine, list(x[rank].split(sizes)), group=group)
    assert torch.equal(mine, wanted[rank])


@on_ranks(N)
def test_what_is_no_sum_of_floats_is_left_alone(rank):
    x = torch.arange(4.0 * 20).view(4, 20)
    group = robust_group(min_numel=16)
    cases = [
        (x[rank].long(), ReduceOp.SUM, x.long().sum(0)),
        (x[rank].clone(), ReduceOp.MAX, x[-1]),
        (x[rank].clone(), ReduceOp.MIN, x[0]),
        (x[rank].clone() + 1, ReduceOp.PRODUCT, (x + 1).prod(0)),
        (x[rank, :15].clone(), ReduceOp.SUM, x[:, :15].sum(0)),  # below min_numel
    ]
    for mine, op, wanted in cases:
        dist.all_reduce(mine, op, group)
        assert torch.equal(mine, wanted), op
    sparse = x[rank].to_sparse()
    dist.all_reduce(sparse, group=group)
    assert torch.equal(sparse.to_dense(), x.sum(0))
    mine = x[rank].clone()
    dist.all_reduce(mine, group=group)
    assert any(torch.equal(mine, 4 * row) for row in x)

    everything = [None] * N
    dist.all_gather_object(everything, {"rank": rank}, group)
    assert everything == [{"rank": k} for k in range(N)]
    dist.barrier(group)


@on_ranks(N)
def test_a_group_may_have_some_robust_collectives(rank):
    x = torch.arange(4.0 * 20).view(4, 20)
    options = byzccl.Options(RULE, collectives=["reduce_scatter"])
    group = dist.new_group(backend="byzccl", pg_options=options)
    mine = x[rank].clone()
    dist.all_reduce(mine, group=group)
    assert torch.equal(mine, x.sum(0))
    mine = torch.empty(5)
    dist.reduce_scatter_tensor(mine, x[rank].clone(), group=group)
    assert any(torch.equal(mine, N * row.view(N, -1)[rank]) for row in x)


@on_ranks(N)
def test_tensors_of_any_layout_and_mode(rank):
    x = rows(12)
    wanted = N * byzccl.aggregate(x, RULE)
    group = robust_group()
    transposed = x[rank].clone().view(3, 4).t()
    dist.all_reduce(transposed, group=group)
    assert torch.equal(transposed.t().reshape(-1), N * byzccl.aggregate(x, RULE))

    parameter = torch.nn.Parameter(x[rank].clone())
    dist.all_reduce(parameter, group=group)
    assert torch.equal(parameter.detach(), wanted) and parameter.grad_fn is None

    with torch.inference_mode():
        mine = x[rank].clone()
        dist.all_reduce(mine, group=group)
    assert torch.equal(mine, wanted)

    mine = torch.complex(x[rank, :6], x[rank, 6:])
    dist.all_reduce(mine, group=group)
    assert mine.isfinite().all()


@on_ranks(N)
def test_functional_collectives(rank):
    x = rows(40)
    wanted = N * byzccl.aggregate(x, RULE)
    group = robust_group()
    assert torch.equal(functional.all_reduce(x[rank], "sum", group), wanted)
    mine = functional.reduce_scatter_tensor(x[rank], "sum", 0, group)
    assert torch.equal(mine, wanted.view(N, -1)[rank])
    gathered = functional.all_gather_tensor(mine, 0, group)
    assert torch.equal(gathered, wanted)


@on_ranks(N)
def test_works_behave_as_those_of_torch(rank):
    x = rows(40)
    wanted = N * byzccl.aggregate(x, RULE)
    group = robust_group()
    mine = x[rank].clone()
    work = dist.all_reduce(mine, group=group, async_op=True)
    assert work.wait() and work.wait(timedelta(seconds=1))
    assert work.is_completed() and work.is_success()
    assert torch.equal(mine, wanted) and torch.equal(work.result()[0], wanted)

    mine = x[rank].clone()
    future = dist.all_reduce(mine, group=group, async_op=True).get_future()
    assert torch.equal(future.then(lambda done: done.value()[0] / N).wait(), wanted / N)

    mine = [x[rank].clone() for _ in range(5)]
    works = [dist.all_reduce(one, group=group, async_op=True) for one in mine]
    while not all(work.is_completed() for work in works):
        pass
    assert all(torch.equal(one, wanted) for one in mine)

    with torch.profiler.profile() as profile:
        dist.all_reduce(x[rank].clone(), group=group)
    assert "byzccl:all_reduce" in {event.name for event in profile.events()}


@on_ranks(N)
def test_a_reduce_scatter_may_write_to_any_part_of_its_input(rank):
    x = rows(40)
    wanted = (N * byzccl.aggregate(x, RULE)).view(N, -1)
    group = robust_group()
    for start in (0, 5, 10 * rank):
        mine = x[rank].clone()
        dist.reduce_scatter_tensor(mine[start : start + 10], mine, group=group)
        assert torch.equal(mine[start : start + 10], wanted[rank])


BARRIERS = {
    "barrier": dist.barrier,
    "work": lambda group: dist.barrier(group, async_op=True).wait(),
    "future": lambda group: dist.barrier(group, async_op=True).get_future().wait(),
    "monitored": lambda group: group.monitored_barrier(timedelta(seconds=20)),
}


@pytest.mark.parametrize("barrier", BARRIERS)
@on_ranks(N)
def test_a_barrier_waits_for_pending_sums(rank, barrier):
    """A group's first sum also connects its ranks, so it takes longer than a barrier."""
    x = rows(100_000)
    wanted = N * byzccl.aggregate(x, RULE)
    group = robust_group()
    mine = [x[rank].clone() for _ in range(4)]
    for one in mine:
        dist.all_reduce(one, group=group, async_op=True)
    BARRIERS[barrier](group)
    assert all(torch.equal(one, wanted) for one in reversed(mine))


@on_ranks(N)
def test_a_forwarded_call_waits_for_a_pending_sum_of_its_tensors(rank):
    x = rows(100_000)
    wanted = N * byzccl.aggregate(x, RULE)
    group = robust_group()
    # The gather reads the sum's output, and overwrites the sum's input.
    whole, part = x[rank].clone(), torch.empty(25_000)
    dist.reduce_scatter_tensor(part, whole, group=group, async_op=True)
    dist.all_gather_into_tensor(whole, part, group=group)
    assert torch.equal(whole, wanted)

    # A callback runs on the thread that executes the sums, so it must not wait for the next
    # sum.
    halves = x[rank].repeat(2).view(2, -1)
    first = dist.all_reduce(halves[0], group=group, async_op=True).get_future()
    second = dist.all_reduce(halves[1], group=group, async_op=True)
    first.then(lambda _: dist.broadcast(halves[0], 0, group)).wait()
    second.wait()
    assert torch.equal(halves, wanted.expand(2, -1))
