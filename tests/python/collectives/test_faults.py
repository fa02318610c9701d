# SPDX-License-Identifier: MIT
"""When a rank dies or hangs, the others identify it in time, and a new group works."""

import os
import signal
import subprocess
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import byzccl
from ranks import free_port, join_world, on_ranks, run

N = 4
# A killed rank is noticed at once, whatever the timeout; a stopped one only by the timeout.
TIMEOUT = {signal.SIGKILL: timedelta(seconds=6), signal.SIGSTOP: timedelta(seconds=2)}
GRACE = 7.0  # seconds beyond the timeout; a stopped store host adds 5
SIGNALS = [signal.SIGKILL, signal.SIGSTOP]
MOMENTS = ["before", "between adds", "before finish", "under way"]


def act(communicator, moment: str, rule: str, stop) -> None:
    """Runs one exchange of two tensors, and calls stop() at or just before the given moment."""
    tensors = [torch.ones(200_000), torch.ones(1000)]
    if moment == "before":
        stop()
    exchange = communicator.begin(rule)
    exchange.add(tensors[0])
    if moment == "between adds":
        stop()
    exchange.add(tensors[1])
    if moment in ("before finish", "under way"):
        time.sleep(0.2)  # This lets the buckets complete.
        stop()
    exchange.finish().wait()


def names_the_lost_rank(lost: int, tcp: bool, algorithm: str, moment: str, number: int, rejoin):
    def body(rank):
        countdown = []

        def before_message(_):
            if countdown and countdown.pop() == 0:
                signal.raise_signal(number)

        with byzccl.attack.inject(before_message=before_message if moment == "under way" else None):
            communicator = byzccl.Communicator(None, algorithm, TIMEOUT[number], chunk_bytes=65_536)
        x = torch.full((10,), float(rank))
        communicator.all_reduce(x, "mean").wait()
        start = time.monotonic()

        def stop():
            if rank == lost and moment == "under way":
                countdown.extend(range(N))  # It still sends finish()'s header to each peer.
            elif rank == lost:
                signal.raise_signal(number)

        with pytest.raises(byzccl.TransportError) as caught:
            act(communicator, moment, "krum(f=0)", stop)
        elapsed = time.monotonic() - start
        # Without the store, each rank reports its own observation, which may blame a healthy rank.
        if not tcp:
            assert caught.value.suspects == (lost,), str(caught.value)
        assert all(f"rank {rank}" in str(caught.value) for rank in caught.value.suspects)
        late = 0.0 if number == signal.SIGKILL else GRACE
        assert elapsed < TIMEOUT[number].total_seconds() + late, elapsed
        with pytest.raises(byzccl.TransportError):
            communicator.all_reduce(x, "mean").wait()
        del communicator
        if rejoin:
            rejoin(rank)
        return caught.value.suspects

    named = run(N, body, lost={lost}, tcp=tcp, limit=25)
    assert (lost,) in named, named


@pytest.mark.quick("SIGKILL-under way")
@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("number", SIGNALS, ids=lambda s: s.name)
def test_lost_rank_is_named(number, moment):
    """The algorithms alternate, so each of them meets each signal and each moment."""
    algorithm = ("sharded", "ring")[(SIGNALS.index(number) + MOMENTS.index(moment)) % 2]
    names_the_lost_rank(2, False, algorithm, moment, number, None)


@pytest.mark.parametrize("number", SIGNALS, ids=lambda s: s.name)
def test_lost_rank_that_hosts_the_store_is_named(number):
    names_the_lost_rank(0, True, "sharded", "between adds", number, None)


@pytest.mark.parametrize("number", SIGNALS, ids=lambda s: s.name)
def test_survivors_go_on_in_a_new_group(number):
    port = free_port()

    def rejoin(rank):
        torch.distributed.destroy_process_group()
        survivor = [0, 1, 3].index(rank)
        join_world(survivor, N - 1, f"tcp://127.0.0.1:{port}")
        x = torch.full((10,), float(rank))
        byzccl.all_reduce(x, "median")
        assert torch.equal(x, torch.full((10,), 1.0))

    names_the_lost_rank(2, False, "sharded", "between adds", number, rejoin)


@on_ranks(3)
def test_dropping_an_exchange_that_is_under_way(rank):
    communicator = byzccl.Communicator(timeout=timedelta(seconds=20))
    communicator.all_reduce(torch.ones(1), "mean").wait()  # All ranks are connected.
    exchange = communicator.begin("median")
    if rank != 0:
        exchange.add(torch.ones(100_000))
    start = time.monotonic()
    communicator.close()
    del exchange
    assert time.monotonic() - start < 5


@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
@on_ranks(2, lost={1})
def test_rank_that_dies_in_the_middle_of_a_message_is_not_waited_for(rank, algorithm):
    """Rank 0 is stopped while rank 1 fills their connection and dies. Gloo reports no error for a
    message that it has begun to transfer."""
    pids = [os.getpid()] * 2
    dist.all_gather_object(pids, os.getpid())

    def before_message(sent):
        if sent == 2:  # The header and the echo have been sent.
            time.sleep(0.3)
            os.kill(pids[0], signal.SIGSTOP)
            script = f"sleep 0.5; kill -KILL {pids[1]}; sleep 0.2; kill -CONT {pids[0]}"
            subprocess.Popen(["sh", "-c", script])

    with byzccl.attack.inject(before_message=before_message if rank == 1 else None):
        communicator = byzccl.Communicator(None, algorithm, timedelta(hours=1), chunk_bytes=10**6)
    with pytest.raises(byzccl.TransportError) as caught:
        communicator.all_reduce(torch.ones(20_000_000), "mean").wait()
    assert list(caught.value.suspects) == [1]
