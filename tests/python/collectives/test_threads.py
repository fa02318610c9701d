# SPDX-License-Identifier: MIT
"""Threads that share a communicator, one reduction, or the reports of one DDP model."""

import contextlib
import os
import sys
import threading

import pytest
import torch

import byzccl
from byzccl._collectives.pending import Pending
from ranks import on_ranks
from replicas import model, train

pytestmark = pytest.mark.fresh_ranks  # The ranks inherit the switch interval.


def side_by_side(body, threads: int = 8) -> None:
    """Calls body() on several threads at once, and re-raises the first exception."""
    failures: list[BaseException] = []

    def guarded() -> None:
        try:
            body()
        except BaseException as error:
            failures.append(error)

    started = [threading.Thread(target=guarded) for _ in range(threads)]
    for thread in started:
        thread.start()
    for thread in started:
        thread.join()
    if failures:
        raise failures[0]


@pytest.fixture(autouse=True)
def _hurry():
    """Makes Python switch threads as often as possible."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(before)


@on_ranks(1)
def test_calls():
    communicator = byzccl.Communicator()

    def calls() -> None:
        for value in range(1000):
            x = torch.full((3,), float(value))
            communicator.all_reduce(x, "mean").wait()
            assert torch.equal(x, torch.full((3,), float(value)))

    side_by_side(calls)


@on_ranks(2)
def test_messages_push_nobody_off_a_processor():
    """Gloo's threads use SCHED_BATCH, so they preempt no writer (see gloo_backend.cpp)."""
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))  # This undoes conftest.py.
    before = set(os.listdir("/proc/self/task"))
    communicator = byzccl.Communicator()
    started = set(os.listdir("/proc/self/task")) - before
    policies = []
    for thread in started:
        with contextlib.suppress(ProcessLookupError):  # A store query's thread has ended.
            policies.append(os.sched_getscheduler(int(thread)))
    assert os.SCHED_BATCH in policies
    assert os.sched_getscheduler(0) == os.SCHED_OTHER
    del communicator


@on_ranks(1)
def test_waits_for_one_reduction():
    communicator = byzccl.Communicator()
    for value in range(100):
        x = torch.zeros(100, 2)
        x[:, 0] = value
        pending = communicator.all_reduce(x[:, 0], "mean")

        def look(pending: Pending = pending) -> None:
            pending.is_completed()
            assert pending.report().n == 1

        side_by_side(look)
        assert torch.equal(x[:, 0], torch.full((100,), float(value)))


@on_ranks(1)
def test_reports_that_are_read_late_by_several(rank):
    """The newest report stays unread, as it does on a CUDA device."""
    steps = 3
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, "mean")
    robust._hook.read_reports_late(True)
    for _ in range(2):
        already = robust.state_dict()["steps"]
        train(ddp, rank, steps)
        assert robust._hook.unread == 1

        def look(last: int = already + steps - 1) -> None:
            assert robust.report().step == last

        side_by_side(look)
        assert robust.state_dict()["steps"] == already + steps
