# SPDX-License-Identifier: MIT
"""byzccl.Node over processes: quorums, and ranks that are killed, stopped or slow."""

import os
import signal
import threading
import time
from datetime import timedelta

import numpy as np
import pytest
import torch
import torch.distributed as dist

import byzccl
from interrupts import SIGNALS, send_soon
from ranks import await_events, mark, on_ranks, run

N = 4
COUNT = 3000


def others(rank: int, n: int = N) -> list[int]:
    return [peer for peer in range(n) if peer != rank]


def vector(rank: int, step: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.full((COUNT,), float(rank * 8 + step % 8), dtype=dtype)


def exchange(node: byzccl.Node, steps: range, q: int, timeout: float = 20.0) -> list[list[int]]:
    """Publishes and collects in each step, and returns the ranks of each quorum."""
    heard = []
    for step in steps:
        mine = vector(node.rank, step, node.dtype)
        node.publish(0, step, mine, others(node.rank, node.size))
        collected = node.collect(0, step, q, timeout, own=mine)
        for rank, row in zip(collected.ranks, collected.vectors, strict=True):
            assert torch.equal(row, vector(rank, step, node.dtype))
        assert list(collected.ranks) == sorted(set(collected.ranks))
        heard.append(list(collected.ranks))
    return heard


@pytest.mark.quick("torch.float32")
@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.float16, torch.bfloat16, torch.float64], ids=str
)
@on_ranks(N)
def test_all_ranks_collect_all(dtype: torch.dtype) -> None:
    with byzccl.Node(count=COUNT, dtype=dtype) as node:
        heard = exchange(node, range(6), N)
        assert heard == [[0, 1, 2, 3]] * 6
        assert node.flush()
        assert node.late() == (0,) * N
        assert node.replayed() == (0,) * N
        assert node.bytes_sent >= 6 * (N - 1) * COUNT * dtype.itemsize
        assert node.bytes_received >= 6 * (N - 1) * COUNT * dtype.itemsize
        dist.barrier()


@on_ranks(2)
def test_rows_are_a_stack_for_aggregate(rank: int) -> None:
    with byzccl.Node(count=6) as node:
        own = torch.full((2, 3), float(rank))  # any shape
        node.publish(1, 0, own, [1 - rank])
        heard = node.collect(1, 0, 2, own=own.flatten())
        assert heard.rows.shape == (2, 6)
        assert heard.rows is heard.rows
        assert torch.equal(byzccl.aggregate(heard.rows, "mean"), torch.full((6,), 0.5))
        dist.barrier()


@on_ranks(2)
def test_vectors_outlive_the_node(rank: int) -> None:
    node = byzccl.Node(count=100_000)
    node.publish(0, 0, torch.full((100_000,), float(rank)), [1 - rank])
    row = node.collect(0, 0, 1).vectors[0]
    dist.barrier()
    node.close()
    del node
    assert torch.equal(row, torch.full((100_000,), float(1 - rank)))


@on_ranks(2)
def test_a_vector_that_is_not_copied_stays_until_it_has_left(rank: int) -> None:
    """The memory belongs to NumPy, so the node's thread must hold the GIL to release it."""
    count = 100_000
    with byzccl.Node(count=count) as node:
        for step in range(20):
            mine = np.full(count, 100.0 * rank + step, np.float32)
            node.publish(0, step, torch.from_numpy(mine), [1 - rank], copy=False)
            del mine
            assert node.late() == (0, 0)
            row = node.collect(0, step, 1).vectors[0]
            assert torch.equal(row, torch.full((count,), 100.0 * (1 - rank) + step))
        last = torch.ones(count)
        node.publish(0, 20, last, [1 - rank], copy=False)
        assert node.flush()
        last.zero_()
        assert torch.equal(node.collect(0, 20, 1).vectors[0], torch.ones(count))
        dist.barrier()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
@pytest.mark.parametrize("big", [False, True], ids=["short", "long"])
def test_one_lost_rank_costs_its_vote_alone(number: signal.Signals, big: bool) -> None:
    """Long vectors to a stopped rank stay in flight, and no rank waits for them."""

    def body(rank: int) -> list[list[int]]:
        node = byzccl.Node(count=COUNT, timeout=timedelta(seconds=20))
        large = byzccl.Node(count=2_000_000) if big else None
        exchange(node, range(3), N)
        if rank == 3:
            assert node.flush()
            os.kill(os.getpid(), number)
        heard = []
        for step in range(3, 20):
            if large is not None:
                large.publish(0, step, torch.full((2_000_000,), float(rank)), others(rank))
                rows = large.collect(0, step, 2, 20.0, sources=[r for r in range(3) if r != rank])
                assert set(rows.ranks) == {0, 1, 2} - {rank}
            heard += exchange(node, range(step, step + 1), N - 1)
        if number == signal.SIGKILL:
            with pytest.raises(byzccl.QuorumError) as caught:
                node.collect(1, 0, 1, 10.0, sources=[3])
            assert caught.value.gone == (3,)
            assert not caught.value.timed_out
            assert list(node.gone()) == [3]
        else:
            with pytest.raises(byzccl.QuorumError) as caught:
                node.collect(1, 0, 1, 0.2, sources=[3])
            assert caught.value.missing == (3,)
            assert caught.value.timed_out
            assert node.gone() == {}
            assert not node.flush(0.2)
        # The survivors synchronize before they close, because a closed node counts as gone.
        node.publish(2, 0, vector(rank, 0), [peer for peer in range(3) if peer != rank])
        node.collect(2, 0, 3, 20.0, sources=[0, 1, 2], own=vector(rank, 0))
        node.flush(1.0)  # rank 3 does not answer
        start = time.monotonic()
        node.close()
        if large is not None:
            large.close()
        assert time.monotonic() - start < 10
        return heard

    results = run(N, body, lost=[3], limit=60)
    for heard in results[:3]:
        assert heard == [[0, 1, 2]] * 17


def test_a_stopped_rank_that_resumes_learns_where() -> None:
    def body(rank: int) -> int:
        node = byzccl.Node(count=COUNT)
        if rank == 0:
            await_events("ahead")  # The others run ahead; this rank only collects.
            jumps = 0
            step = 0
            while step < 40:
                overtaken = None
                try:
                    node.collect(0, step, N - 1, 20.0)
                except byzccl.QuorumError as error:
                    overtaken = error
                if overtaken is None:
                    step += 1
                    continue
                assert not overtaken.timed_out
                assert overtaken.passed
                assert not overtaken.gone
                assert overtaken.next_step > step
                step = overtaken.next_step
                jumps += 1
        else:
            exchange(node, range(20), N - 1)
            mark("ahead")
            exchange(node, range(20, 40), N - 1)
            jumps = 0
        assert node.gone() == {}
        node.flush(20.0)
        dist.barrier()
        node.close()
        return jumps

    assert run(N, body, limit=60)[0] > 0


@on_ranks(N)
def test_a_deadline_is_the_callers_alone(rank: int) -> None:
    """A timeout inside Gloo would close the connections to all ranks."""
    with byzccl.Node(count=COUNT) as node:
        for _ in range(3):
            with pytest.raises(byzccl.QuorumError) as caught:
                node.collect(0, 0, 1, 0.1)
            assert caught.value.timed_out
            assert caught.value.missing == tuple(others(rank))
        dist.barrier()
        exchange(node, range(3), N)
        dist.barrier()


@pytest.mark.parametrize("kind", SIGNALS)
@on_ranks(2)
def test_a_signal_ends_collect_at_once_and_loses_nothing(rank: int, kind: str) -> None:
    with byzccl.Node(count=COUNT) as node:
        if rank == 0:
            send_soon(kind)
            start = time.monotonic()
            with pytest.raises(SIGNALS[kind][2]):
                node.collect(0, 0, 1, 25.0)
            assert time.monotonic() - start < 5
            dist.barrier()
            assert node.collect(0, 0, 1).ranks == (1,)
        else:
            dist.barrier()
            node.publish(0, 0, vector(1, 0), [0])
            assert node.flush()
        dist.barrier()


@on_ranks(2)
def test_close_ends_a_collect_of_another_thread(rank: int) -> None:
    node = byzccl.Node(count=COUNT)
    if rank == 0:
        threading.Timer(0.2, node.close).start()
        with pytest.raises(byzccl.Error, match="the node is closed"):
            node.collect(0, 0, 1, 25.0)
    dist.barrier()
    node.close()
    node.close()
    for call in (node.flush, node.late, lambda: node.publish(0, 0, vector(0, 0), [])):
        with pytest.raises(byzccl.Error, match="the node is closed"):
            call()


@on_ranks(N)
def test_nodes_beside_communicators_and_each_other(rank: int) -> None:
    first = byzccl.Node(count=COUNT)
    communicator = byzccl.Communicator()
    second = byzccl.Node(count=COUNT, kinds=1)
    exchange(first, range(2), N)
    x = torch.full((10,), float(rank))
    communicator.all_reduce(x, "mean").wait()
    assert torch.equal(x, torch.full((10,), 1.5))
    exchange(second, range(2), N)
    dist.barrier()


def test_ranks_whose_vectors_differ_get_an_error() -> None:
    def body(rank: int) -> str:
        with byzccl.Node(count=COUNT + rank) as node:
            node.publish(0, 0, torch.ones(COUNT + rank), [1 - rank])
            with pytest.raises(byzccl.QuorumError) as caught:
                node.collect(0, 0, 1, 2.0)
            dist.barrier()
            return str(caught.value)

    # The rank that is disconnected first may get no reason, and times out.
    told = [f"it sent a vector of {COUNT + 1 - r} elements, ours have {COUNT + r}" for r in (0, 1)]
    said = run(2, body)
    assert told[0] in said[0] or told[1] in said[1]
