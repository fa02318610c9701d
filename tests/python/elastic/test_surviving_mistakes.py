# SPDX-License-Identifier: MIT
"""Tests survive=True when a rank is lost during a failing call, or in DDP's first steps."""

from datetime import timedelta

import pytest
import torch
from lost_ranks import loss_of, model
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import die, on_ranks
from shards import gradients, unreduced

TIMEOUT = timedelta(seconds=4)
RULE = "trimmed_mean(f=1)"


@pytest.mark.parametrize("mistakes", [1, 2])
@pytest.mark.parametrize(
    "wrong", [{"async_op": True}, {"tensor": torch.ones(3, dtype=torch.int64)}], ids=str
)
@on_ranks(5, lost={1})
def test_a_rank_that_refused_a_call_does_not_bring_its_next_vector_to_it(rank, wrong, mistakes):
    results = []
    for call in range(5):
        if (rank, call) == (1, 1):
            die()
        x = torch.full((3,), 10.0 * call + rank)
        given = wrong if rank == 3 and 1 <= call <= mistakes else {}
        try:
            byzccl.all_reduce(**({"tensor": x} | given), rule=RULE, timeout=TIMEOUT, survive=True)
            results.append(x[0].item())
        except (byzccl.InvalidArgument, byzccl.MismatchError) as error:
            is_explained = rank == 3 or "the call had failed there" in str(error)
            results.append(None if is_explained else str(error))
    later = [None if call <= mistakes else 10.0 * call + 2.5 for call in range(1, 5)]
    assert results == [2.0, *later]


@pytest.mark.parametrize("measured", [False, True])
@on_ranks(5, lost={1})
def test_a_model_stays_in_step_with_a_rank_that_refused_one(rank, measured):
    """A step with measure_every makes two calls."""
    ddp = DistributedDataParallel(model(), broadcast_buffers=False)
    robust = byzccl.robustify(ddp, RULE, timeout=TIMEOUT, survive=True)
    if measured:
        byzccl.watch(robust, measure_every=1)
    for step in range(6):
        ddp.zero_grad()
        if step != 3:
            loss_of(ddp, rank, step).backward()
        elif rank == 1:
            die()
        elif rank == 3:
            for _ in range(1 + measured):
                robust.communicator.refuse("no memory")
        else:
            with pytest.raises(RuntimeError, match="the call had failed there"):
                loss_of(ddp, rank, step).backward()
    last = unreduced(5, model, lambda net, rank, _: loss_of(net, rank, 5).backward())
    torch.testing.assert_close(gradients(ddp), byzccl.aggregate(last[[0, 2, 3, 4]], RULE))


@pytest.mark.parametrize("static_graph", [False, True])
@on_ranks(4, lost={1})
def test_a_loss_before_ddp_has_agreed_on_its_buckets_is_survived(rank, static_graph):
    ddp = DistributedDataParallel(model(), broadcast_buffers=False, static_graph=static_graph)
    robust = byzccl.robustify(ddp, RULE, timeout=TIMEOUT, survive=True)
    if static_graph:
        loss_of(ddp, rank, 0).backward()
    loss = loss_of(ddp, rank, 0)
    if rank == 1:
        die()
    loss.backward()
    for step in range(1, 4):
        ddp.zero_grad()
        loss = loss_of(ddp, rank, step)
        with ddp.no_sync():  # A second forward pass must not cancel the reduction.
            loss_of(ddp, rank, step)
        loss.backward()
    assert robust.lost == (1,)
    last = unreduced(4, model, lambda net, rank, _: loss_of(net, rank, 3).backward())
    torch.testing.assert_close(gradients(ddp), byzccl.aggregate(last[[0, 2, 3]], RULE))
