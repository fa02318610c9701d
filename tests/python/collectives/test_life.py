# SPDX-License-Identifier: MIT
"""Tests a communicator's lifetime: after a fork, after a failure, and while work is pending."""

import os
import re
import signal
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl._collectives import lifetime
from byzccl._collectives.all_reduce import communicator_of
from ranks import on_ranks, run


def in_a_fork(body) -> None:
    """Fails unless body() returns within 10 seconds in a forked child."""
    pid = os.fork()
    if pid == 0:
        status = 1
        try:
            signal.alarm(10)
            body()
            status = 0
        finally:
            os._exit(status)
    assert os.waitpid(pid, 0)[1] == 0


@on_ranks(2)
def test_a_forked_child_gets_an_error_and_does_not_hang(rank):
    communicator = byzccl.Communicator()
    x = torch.full((5,), float(rank))
    pending = communicator.all_reduce(x, "mean")
    exchange = communicator.begin("mean")
    byzccl.all_reduce(x.clone(), "mean")

    def child():
        for use in (
            lambda: communicator.all_reduce(x, "mean"),
            lambda: byzccl.all_reduce(x, "mean"),
            lambda: byzccl.functional.all_reduce(x, "mean"),
            pending.wait,
            pending.is_completed,
            exchange.finish,
            lambda: exchange.add(x),
            lambda: communicator.bytes_sent,
        ):
            with pytest.raises(byzccl.Error, match="was forked from it"):
                use()
        lifetime._close_all()
        assert torch.equal(byzccl.aggregate(torch.ones(3, 2), "median"), torch.ones(2))

    in_a_fork(child)
    pending.wait()
    exchange.add(x)
    exchange.finish().wait()
    assert torch.equal(x, torch.full((5,), 0.5))


@on_ranks(3)
def test_a_group_that_failed_says_how_to_go_on(rank):
    x = torch.full((5,), float(rank))
    byzccl.all_reduce(x.clone(), "mean")
    if rank == 0:
        communicator_of(dist.group.WORLD, torch.device("cpu")).abort("enough")
    with pytest.raises(byzccl.TransportError, match="enough"):
        byzccl.all_reduce(x.clone(), "mean")
    for _ in range(2):
        with pytest.raises(byzccl.TransportError, match=r"byzccl\.forget\(group\).*enough"):
            byzccl.all_reduce(x.clone(), "mean")
    byzccl.forget()
    byzccl.all_reduce(x, "mean")
    assert torch.equal(x, torch.full((5,), 1.0))


def test_forget_on_a_group_that_was_not_used():
    def body(rank):
        byzccl.forget()
        byzccl.forget(dist.group.WORLD)
        x = torch.full((5,), float(rank))
        byzccl.all_reduce(x, "mean")
        assert torch.equal(x, torch.full((5,), 0.5))

    run(2, body)
    with pytest.raises(byzccl.InvalidArgument, match="not been initialized"):
        byzccl.forget()


@on_ranks(3)
def test_a_reduction_or_an_exchange_keeps_its_communicator(rank):
    x, y = torch.full((2, 5), float(rank))
    byzccl.Communicator().all_reduce(x, "mean").wait()
    exchange = byzccl.Communicator().begin(byzccl.Mean())
    exchange.add(y)
    pending = exchange.finish()
    del exchange
    assert pending.report().rule == "mean"
    assert x.tolist() == y.tolist() == [1] * 5


@on_ranks(2, fresh=True)
def test_a_connection_that_a_peer_closes_does_not_end_the_process():
    """The communicator must ignore SIGPIPE, because a C++ program does not do so by default."""

    def ignores_sigpipe() -> bool:
        status = Path("/proc/self/status").read_text()
        mask = int(re.search(r"^SigIgn:\s*(\w+)", status, re.MULTILINE)[1], 16)
        return bool(mask >> (signal.SIGPIPE - 1) & 1)

    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    assert not ignores_sigpipe()
    byzccl.Communicator()
    assert ignores_sigpipe()
