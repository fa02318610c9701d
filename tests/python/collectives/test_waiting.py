# SPDX-License-Identifier: MIT
"""Tests a rank that waits for others: interrupts, straggler warnings and reported waits."""

import logging
import time
from datetime import timedelta
from functools import partial

import pytest
import torch
import torch.distributed as dist

import byzccl
from interrupts import SIGNALS, Preempted, send_soon
from ranks import await_events, mark, on_ranks, run

LATE = 2.0  # seconds


@pytest.mark.parametrize(
    ("call", "kind"),
    [
        ("wait", "interrupt"),
        ("report", "interrupt"),
        ("all_reduce", "interrupt"),
        ("wait", "timer"),
    ],
)
@on_ranks(2)
def test_a_signal_ends_the_waiting_and_not_the_reduction(rank, call, kind):
    communicator = byzccl.Communicator()
    byzccl.all_reduce(torch.ones(3), "mean")
    x, y = torch.full((2, 1000), float(rank))
    if rank == 1:
        await_events("interrupted")
    pending = None if call == "all_reduce" else communicator.all_reduce(x, "mean")
    wait = getattr(pending, call) if pending else partial(byzccl.all_reduce, x, "mean")
    if rank == 0:
        send_soon(kind)
        start = time.monotonic()
        with pytest.raises(SIGNALS[kind][2]):
            wait()
        assert time.monotonic() - start < 1.5 and not (pending and pending.is_completed())
        mark("interrupted")
    else:
        wait()
    byzccl.all_reduce(y, "mean")  # An interrupted all_reduce() completes before this one.
    assert not pending or pending.wait()
    assert x.tolist() == y.tolist() == [0.5] * 1000


@pytest.mark.parametrize("call", ["all_reduce", "reduce", "begin"])
@on_ranks(2)
def test_what_a_handler_raises_when_a_call_was_made_is_no_second_call(rank, call, monkeypatch):
    """The exception comes after the core's call but before the handle exists."""
    communicator = byzccl.Communicator(timeout=timedelta(seconds=20))
    x = torch.full((5,), float(rank))
    if rank == 0:

        def preempted(*arguments: object) -> None:
            raise Preempted

        for handle in ("Pending", "Exchange"):
            monkeypatch.setattr(f"byzccl._collectives.communicator.{handle}", preempted)
        with pytest.raises(Preempted):
            CALLS[call](communicator, x)
        monkeypatch.undo()
    else:
        made = CALLS[call](communicator, x)
        if call == "begin":
            del made
        else:
            made.wait()
    y = torch.full((5,), float(rank))
    communicator.all_reduce(y, "mean").wait()
    assert torch.equal(y, torch.full((5,), 0.5))


CALLS = {
    "all_reduce": lambda communicator, x: communicator.all_reduce(x, "mean"),
    "reduce": lambda communicator, x: communicator.reduce(x, "mean", 0),
    "begin": lambda communicator, x: communicator.begin("mean"),
}


@on_ranks(3)
def test_a_rank_that_is_late_is_warned_of_once(rank, caplog):
    communicator = byzccl.Communicator(timeout=timedelta(seconds=8))
    communicator.all_reduce(torch.ones(3), "mean").wait()
    dist.barrier()
    assert not caplog.records
    if rank == 1:
        time.sleep(2.5)
    communicator.all_reduce(torch.ones(3), "median").wait()
    if rank == 1:
        assert caplog.messages == []
    else:
        assert caplog.messages == [
            f"[late-rank] rank 1 is 1 s late (step 1, all_reduce median); rank {rank} gives it "
            "8 s. Action taken: The call goes on waiting. What to do: If it recurs, inspect that "
            "rank's data loader and host."
        ]
        assert caplog.records[0].code == "late-rank"
        assert caplog.records[0].levelno == logging.WARNING
    assert communicator.all_reduce(torch.ones(3), "mean").report().step == 2


@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
def test_the_report_says_how_long_it_waited_for_whom(algorithm):
    def body(rank):
        communicator = byzccl.Communicator(None, algorithm, timedelta(seconds=20))
        communicator.all_reduce(torch.ones(3), "mean").wait()
        dist.barrier()
        if rank == 2:
            time.sleep(LATE)
        report = communicator.all_reduce(torch.ones(3), "mean").report()
        assert report.waits.shape == (3,) and report.waits.dtype == torch.float64
        assert report.waits[rank] == 0
        again = communicator.all_reduce(torch.ones(3), "mean").report()
        if rank != 2:
            assert 0.5 < report.waits[2] < 15
            assert again.waits[2] < report.waits[2]

    run(3, body)
    assert byzccl.explain(torch.ones(3, 4), "median").waits.numel() == 0
