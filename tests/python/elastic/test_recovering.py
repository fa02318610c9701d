# SPDX-License-Identifier: MIT
"""Runs docs/examples/manual_recovery.py, in which a group continues without lost ranks."""

import runpy
import time
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import byzccl
from ranks import await_loss, die, hosted_store, on_ranks, run

pytestmark = pytest.mark.fresh_ranks  # The ranks inherit the example's namespace.

EXAMPLE = Path(__file__).parents[3] / "docs" / "examples" / "manual_recovery.py"


@pytest.fixture(scope="module")
def example():
    """The names that the example defines."""
    return runpy.run_path(str(EXAMPLE))


@on_ranks(5, lost={1, 2}, limit=60)
def test_survivors_reduce_in_a_smaller_group(rank, example):
    group = dist.group.WORLD
    x = torch.full((10,), float(rank))
    byzccl.all_reduce(x, "mean")
    dist.barrier()
    if rank in (1, 2):
        die()
    x = torch.full((10,), float(rank))
    smaller = example["reduce_without_the_lost"](x, "median", group)
    assert dist.get_process_group_ranks(smaller) == [0, 3, 4]
    assert torch.equal(x, torch.full((10,), 3.0))
    x = torch.full((10,), float(rank))
    assert example["reduce_without_the_lost"](x, "mean", smaller) is smaller
    assert torch.allclose(x, torch.full((10,), 7 / 3))
    dist.barrier(smaller)  # This keeps rank 0's store alive until all are done.


@on_ranks(2)
def test_who_is_named_ends(rank, example):
    with pytest.raises(SystemExit):
        example["survivors"](dist.group.WORLD, (rank,))
    with pytest.raises(SystemExit):
        example["survivors"](dist.group.WORLD, ())


@on_ranks(3, limit=60)
def test_a_rank_that_was_late_comes_back(rank, example):
    # Each rank caches a communicator with this timeout for the group.
    group = dist.new_group([0, 1, 2], timeout=timedelta(seconds=2))
    x = torch.full((10,), float(rank))
    byzccl.all_reduce(x, "mean", group)
    if rank == 1:
        time.sleep(4)
    with pytest.raises(byzccl.TransportError):
        byzccl.all_reduce(x, "mean", group)
    dist.barrier()  # on the default group, whose timeout is longer
    x = torch.full((10,), float(rank))
    example["reduce_again"](x, "median", group)
    assert torch.equal(x, torch.ones(10))


def replica(example):
    torch.manual_seed(5)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 1))
    return example["Replica"](model, dist.group.WORLD)


def loss_of(ddp, batch):
    return ddp(batch).square().mean()


def trains_on(example, lost: int, join=None):
    def body(rank):
        if join is not None:
            join(rank)
        mine = replica(example)
        optimizer = torch.optim.SGD(mine.model.parameters(), lr=0.1, momentum=0.9)
        torch.manual_seed(100 + rank)
        batches = [torch.randn(4, 8) for _ in range(6)]
        example["train"](mine, optimizer, batches[:2], loss_of, {})
        kept = {
            "model": {k: v.clone() for k, v in mine.model.state_dict().items()},
            "optimizer": optimizer.state_dict(),
        }

        def fails(ddp, batch):
            if batch is batches[3] and rank == lost:
                die()
            return loss_of(ddp, batch)

        example["train"](mine, optimizer, batches[2:], fails, kept)
        assert dist.get_process_group_ranks(mine.group) == [r for r in range(4) if r != lost]
        weights = torch.cat([p.detach().flatten() for p in mine.model.parameters()])
        all_weights = [torch.empty_like(weights) for _ in range(3)]
        dist.all_gather(all_weights, weights, group=mine.group)
        assert all(torch.equal(weights, other) for other in all_weights)
        assert not torch.equal(weights, torch.cat([v.flatten() for v in kept["model"].values()]))

    return body


def test_a_model_trains_on_after_a_rank_is_lost(example):
    run(4, trains_on(example, 2), lost={2}, limit=60)


def test_rank_0_may_be_lost_where_the_store_is_elsewhere(example):
    with hosted_store(example["host_store"]) as port:
        body = trains_on(example, 0, lambda rank: example["join"]("127.0.0.1", port, rank, 4))
        run(4, body, lost={0}, limit=60, init=False)


def test_a_rank_that_was_started_anew_trains_on(port):
    size, steps = 4, 10_000

    def body(process):
        rank = process % size
        if process == size:
            await_loss(0)
        torch.manual_seed(0)
        model = torch.nn.Linear(3, 3)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        rendezvous = byzccl.Rendezvous(dist.TCPStore("127.0.0.1", port), rank, size, least=3)
        models = []
        last = steps

        def take_step(ddp, optimizer, step):
            nonlocal last
            if process == 0 and step == 3:
                die()
            if ddp not in models:
                models.append(ddp)
                all_are_back = step > 0 and len(rendezvous.ranks) == size
                last = step + 5 if all_are_back else steps
            if step == last:
                raise SystemExit
            if last == steps:
                time.sleep(0.1)  # These steps only pass the time until the process is back.
            optimizer.zero_grad()
            ddp(torch.ones(3)).sum().backward()
            optimizer.step()

        with pytest.raises(SystemExit):
            rendezvous.train(model, optimizer, take_step, steps, against="faults")
        return last, model.weight.detach()

    ends = run(size + 1, body, lost={0}, init=False, limit=60)[1:]
    assert all(step == ends[0][0] and torch.equal(x, ends[0][1]) for step, x in ends)
