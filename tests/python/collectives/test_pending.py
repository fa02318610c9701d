# SPDX-License-Identifier: MIT
"""Asynchronous calls: unused handles, waits with a timeout, and the end of a communicator."""

import gc
import threading
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore

import byzccl
from byzccl._collectives import lifetime
from interrupts import send_soon
from ranks import await_events, mark, on_ranks

pytestmark = pytest.mark.fresh_ranks  # Most tests end their group.


def start(tensor):
    return byzccl.all_reduce(tensor, "mean", async_op=True)


def poll(handle):
    while not handle.is_completed():
        time.sleep(0.01)


@on_ranks(2)
def test_a_later_call_completes_the_tensors_that_are_not_contiguous(rank):
    for complete in (
        lambda x: start(x).wait(),
        lambda x: start(x).report(),
        lambda x: start(x).get_future().wait(),
        lambda x: poll(start(x)),
        lambda x: byzccl.all_reduce(x, "mean"),
        lambda x: byzccl.functional.all_reduce(x, "mean"),
    ):
        weight = torch.full((2, 3, 2, 2), float(rank)).to(memory_format=torch.channels_last)
        transposed, unequal = (torch.full((n, 2), float(rank)).t() for n in (3, 2 + rank))
        kept = start(weight)
        failed = start(unequal)
        start(transposed)
        complete(torch.ones(3))
        assert weight.eq(0.5).all() and transposed.eq(0.5).all() and unequal.eq(rank).all()
        weight.zero_()
        assert kept.wait() and not weight.any()  # The result is written only once.
        with pytest.raises(byzccl.MismatchError):
            failed.wait()
    with pytest.raises(byzccl.InvalidArgument, match="must not be expanded"):
        start(torch.ones(1).expand(3))


@on_ranks(2)
def test_a_wait_may_have_a_timeout(rank):
    start(torch.ones(1)).wait()
    if rank == 1:
        await_events("timed out")
    handle = start(x := torch.full((3, 2), float(rank)).t())
    if rank == 0:
        for timeout in (timedelta(milliseconds=120), 0.001):
            with pytest.raises(byzccl.WaitTimeoutError, match="can call wait") as caught:
                handle.wait(timeout=timeout)
            assert isinstance(caught.value, RuntimeError) and not handle.is_completed()
        for wrong in (-1, "soon"):
            with pytest.raises(byzccl.InvalidArgument, match="timeout must be"):
                handle.wait(wrong)
        mark("timed out")
    assert handle.wait(timedelta(0) if rank == 0 else 20) and x.eq(0.5).all()


def destroy_group():
    dist.destroy_process_group()
    gc.collect()


@pytest.mark.parametrize("end", ["group", "exit", "close", "drop"])
@on_ranks(3)
def test_an_orderly_end_finishes_the_pending_calls(rank, end):
    held = [byzccl.Communicator()]
    begin = start if end in ("group", "exit") else lambda x: held[0].all_reduce(x, "mean")
    begin(torch.ones(1)).wait()
    first, second = (torch.full((3, 2), float(rank)).t() for _ in range(2))
    if rank == 0:
        await_events("ending1", "ending2")
        time.sleep(0.5)
    begin(first)
    begin(second)
    mark(f"ending{rank}")
    ends = {"group": destroy_group, "exit": lifetime._close_all, "drop": held.clear}
    ends.get(end, lambda: held[0].close())()
    assert first.eq(1).all() and second.eq(1).all()


@on_ranks(2)
def test_an_orderly_end_finishes_the_call_of_a_callback(rank):
    start(torch.ones(1)).wait()
    time.sleep(0.5 * rank)
    x = torch.full((3,), float(rank))
    start(torch.ones(1)).get_future().then(lambda _: start(x))
    lifetime._close_all()
    assert x.eq(0.5).all()


def close_in_handler(communicator, _):
    try:
        raise ValueError("the loss is NaN")
    except ValueError:
        communicator.close()


def close_after_timeout(communicator, handle):
    with pytest.raises(byzccl.WaitTimeoutError):
        handle.wait(0.01)
    communicator.close()


def close_after_interrupt(communicator, handle):
    send_soon("interrupt")
    with pytest.raises(KeyboardInterrupt):
        handle.wait()
    communicator.close()


def interrupt_close(communicator, _):
    send_soon("interrupt")
    with pytest.raises(KeyboardInterrupt):
        communicator.close()


@pytest.mark.parametrize(
    "end", [close_in_handler, close_after_timeout, close_after_interrupt, interrupt_close]
)
@on_ranks(2)
def test_an_end_after_a_failure_waits_for_nobody(rank, end):
    """Rank 1 makes its call only after rank 0 has ended, so a wait would hang."""
    communicator = byzccl.Communicator()
    communicator.all_reduce(torch.ones(1), "mean").wait()
    dist.barrier()
    if rank == 0:
        end(communicator, communicator.all_reduce(torch.ones(3), "mean"))
        mark("ended")
        return
    await_events("ended")
    with pytest.raises(byzccl.TransportError, match="rank 0 gave up: its communicator was"):
        communicator.all_reduce(torch.ones(3), "mean").wait()


@on_ranks(2)
def test_an_orderly_end_does_not_wait_for_a_rank_that_has_left(rank):
    communicator = byzccl.Communicator()
    communicator.all_reduce(torch.ones(1), "mean").wait()
    dist.barrier()
    handle = communicator.all_reduce(torch.ones(3), "mean") if rank == 0 else None
    communicator.close()
    if handle is not None:
        with pytest.raises(byzccl.TransportError, match="rank 1 closed the connection"):
            handle.wait()


@on_ranks(1, init=False)
def test_a_fake_group_rehearses_all_reduce_and_refuses_the_rest_by_name():
    dist.init_process_group("fake", rank=3, world_size=8, store=FakeStore())
    threads, x = threading.active_count(), torch.arange(3.0)
    for group in (None, dist.new_group([2, 3])):
        assert byzccl.all_reduce(x, "median", group) is None
        handle = byzccl.all_reduce(x, "median", group, async_op=True)
        assert handle.wait() and handle.is_completed() and handle.get_future().wait()[0] is x
        assert byzccl.functional.all_reduce(x, "median", group).tolist() == x.tolist() == [0, 1, 2]
    assert threading.active_count() == threads
    with pytest.raises(byzccl.InvalidArgument, match="did you mean krum"):
        byzccl.all_reduce(x, "kurm(f=1)")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    for connect in (
        byzccl.Communicator,
        lambda: byzccl.Node(count=3),
        lambda: byzccl.robustify(model, "median"),
        lambda: byzccl.check_replicas(model),
    ):
        with pytest.raises(byzccl.InvalidArgument, match='backend "fake"'):
            connect()
