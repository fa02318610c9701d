# SPDX-License-Identifier: MIT
"""Errors and warnings have the job's ranks, whereas their attributes keep those of the group."""

import re
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl import _messages
from ranks import await_loss, die, listen, on_ranks

MEMBERS = [2, 3, 4]


def subgroup(rank, **options):
    group = dist.new_group(MEMBERS, **options)
    dist.barrier()
    return group if rank in MEMBERS else None


@pytest.mark.parametrize("call", ["all_reduce", "backend", "node"])
@on_ranks(5, lost=[4])
def test_a_dead_rank(rank, call):
    options = {"backend": "byzccl", "pg_options": byzccl.Options("median", min_numel=1)}
    if (group := subgroup(rank, **options if call == "backend" else {})) is None:
        return
    node = byzccl.Node(group, count=3) if call == "node" else None
    reduce = {
        "all_reduce": lambda: byzccl.all_reduce(torch.ones(3), "median", group),
        "backend": lambda: dist.all_reduce(torch.ones(3), group=group),
    }.get(call, lambda: None)
    reduce()
    dist.barrier(group)
    if rank == 4:
        die()
    await_loss(4)
    with pytest.raises(RuntimeError, match=r"rank 4 (closed the connection|\()") as caught:
        reduce() if node is None else node.collect(0, 0, 1, sources=[2], timeout=10)
    if call != "backend":
        assert (caught.value.suspects if node is None else caught.value.gone) == (2,)


@on_ranks(5)
def test_mistakes_and_warnings(rank):
    if (group := subgroup(rank)) is None:
        return
    communicator = byzccl.Communicator(group, timeout=timedelta(seconds=8))
    with pytest.raises(byzccl.MismatchError, match="median from ranks 2, 3; mean from rank 4"):
        communicator.all_reduce(torch.ones(3), "mean" if rank == 4 else "median").wait()
    with pytest.raises(ValueError, match="dtype" if rank == 3 else "rank 3 refused"):
        communicator.all_reduce(torch.ones(3).to(int if rank == 3 else float), "mean").wait()
    with pytest.raises(byzccl.InvalidArgument, match="rank 4 gave a weight"):
        communicator.all_reduce(torch.ones(3), "mean", weights=2 if rank == 4 else None).wait()

    model = torch.nn.LayerNorm(2)
    model.weight.data += rank == 4
    with pytest.raises(byzccl.DriftError, match="rank 4 in weight") as caught:
        byzccl.check_replicas(model, group=group, heal=False)
    assert [each.rank for each in caught.value.drifts] == [2]

    lines = listen()
    time.sleep(2.5 * (rank == 3))
    communicator.all_reduce(torch.ones(3), "median").wait()
    if rank != 3:
        assert re.match(rf"\[late-rank\] rank 3 is .* late .*; rank {rank} gives it", lines[-1])
        assert list(_messages.unrecorded[-1].job_ranks) == [3]


@on_ranks(5)
def test_a_rank_that_never_comes(rank):
    if (group := subgroup(rank)) is not None and rank != 4:
        with pytest.raises(byzccl.TransportError, match=r"^rank 4 .*have not come: 4;") as caught:
            byzccl.Communicator(group, timeout=timedelta(seconds=2))
        assert caught.value.suspects == (2,)


@on_ranks(6, lost=[2], limit=60)
def test_the_survivors_of_a_loss_keep_their_numbers(rank):
    group = dist.new_group([1, 2, 3, 4, 5])
    dist.barrier()
    if rank == 0:
        return

    def reduce(rule="brute(f=1)"):
        byzccl.all_reduce(torch.ones(3), rule, group, survive=True, timeout=10)

    reduce()
    dist.barrier(group)
    if rank == 2:
        die()
    lines = listen()
    reduce()
    assert any("rank 2 is lost: ranks 1, 3, 4, 5 go on without it" in line for line in lines)
    time.sleep(2.5 * (rank == 5))
    reduce()
    if rank != 5:
        assert lines[-1].startswith("[late-rank] rank 5 is ")
        assert list(_messages.unrecorded[-1].job_ranks) == [5]
    with pytest.raises(byzccl.MismatchError, match=r"from ranks 1, 3, 4; .* from rank 5$"):
        reduce("brute(f=0)" if rank == 5 else "brute(f=1)")
