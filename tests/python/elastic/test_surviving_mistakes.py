# SPDX-License-Identifier: MIT
"""Tests survive=True when a rank is lost during a failing call, or in DDP's first steps."""

import os
import signal
from datetime import timedelta

import pytest
import torch
from lost_ranks import loss_of, model
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import run

TIMEOUT = timedelta(seconds=4)
RULE = "trimmed_mean(f=1)"


@pytest.mark.parametrize("mistakes", [1, 2])
@pytest.mark.parametrize(
    "wrong", [{"async_op": True}, {"tensor": torch.ones(3, dtype=torch.int64)}], ids=str
)
def test_a_rank_that_refused_a_call_does_not_bring_its_next_vector_to_it(wrong, mistakes):
    def body(rank):
        results = []
        for call in range(5):
            if (rank, call) == (1, 1):
                os.kill(os.getpid(), signal.SIGKILL)
            x = torch.full((3,), 10.0 * call + rank)
            given = wrong if rank == 3 and 1 <= call <= mistakes else {}
            try:
                byzccl.all_reduce(
                    **({"tensor": x} | given), rule=RULE, timeout=TIMEOUT, survive=True
                )
                results.append(x[0].item())
            except (byzccl.InvalidArgument, byzccl.MismatchError) as error:
                is_explained = rank == 3 or "the call had failed there" in str(error)
                results.append(None if is_explained else str(error))
        return results

    results = run(5, body, lost={1})
    right = [2.0] + [None if call <= mistakes else 10.0 * call + 2.5 for call in range(1, 5)]
    assert [results[rank] for rank in (0, 2, 3, 4)] == [right] * 4


@pytest.mark.parametrize("measured", [False, True])
def test_a_model_stays_in_step_with_a_rank_that_refused_one(measured):
    """A step with measure_every makes two calls."""

    def body(rank):
        ddp = DistributedDataParallel(model(), broadcast_buffers=False)
        robust = byzccl.robustify(ddp, RULE, timeout=TIMEOUT, survive=True)
        if measured:
            byzccl.watch(robust, measure_every=1)
        for step in range(6):
            ddp.zero_grad()
            if step != 3:
                loss_of(ddp, rank, step).backward()
            elif rank == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            elif rank == 3:
                for _ in range(1 + measured):
                    robust.communicator.refuse("no memory")
            else:
                with pytest.raises(RuntimeError, match="the call had failed there"):
                    loss_of(ddp, rank, step).backward()
        return next(ddp.parameters()).grad

    def gradient(rank):
        net = model()
        loss_of(net, rank, 5).backward()
        return next(net.parameters()).grad

    left = (0, 2, 3, 4)
    right = byzccl.aggregate(torch.stack([gradient(rank) for rank in left]), RULE)
    results = run(5, body, lost={1})
    for rank in left:
        torch.testing.assert_close(results[rank], right)


@pytest.mark.parametrize("static_graph", [False, True])
def test_a_loss_before_ddp_has_agreed_on_its_buckets_is_refused_with_the_reason(static_graph):
    def body(rank):
        ddp = DistributedDataParallel(model(), broadcast_buffers=False, static_graph=static_graph)
        byzccl.robustify(ddp, RULE, timeout=TIMEOUT, survive=True)
        if static_graph:
            loss_of(ddp, rank, 0).backward()
        loss = loss_of(ddp, rank, 0)
        if rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        loss.backward()
        with pytest.raises(byzccl.TransportError, match="lost in the first steps") as caught:
            loss_of(ddp, rank, 1)
        return caught.value.suspects

    results = run(4, body, lost={1})
    assert [results[rank] for rank in (0, 2, 3)] == [(1,)] * 3
