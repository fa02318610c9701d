# SPDX-License-Identifier: MIT
"""All survivors agree on the lost ranks, even with several losses or bad entries in the store."""

import os
import signal
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import byzccl
from ranks import await_events, await_loss, die, mark, on_ranks, run

TIMEOUT = timedelta(seconds=3)


def reduce_two(communicator: byzccl.Communicator, between) -> None:
    exchange = communicator.begin("mda(f=1)")
    exchange.add(torch.ones(400_000))
    time.sleep(0.1)
    between()
    exchange.add(torch.ones(1000))
    exchange.finish().wait()


def names_all(n: int, lost: tuple[int, ...], algorithm: str, moment: str, number: int) -> None:
    def body(rank):
        communicator = byzccl.Communicator(None, algorithm, TIMEOUT)
        communicator.all_reduce(torch.ones(10), "mean").wait()
        pids = [0] * n
        dist.all_gather_object(pids, os.getpid())

        def stop():
            """One rank signals all victims; otherwise a slow one might still answer the others."""
            mark(f"ready{rank}")
            if rank == lost[-1]:
                await_events(*(f"ready{peer}" for peer in range(n)))
                for victim in lost:
                    os.kill(pids[victim], number)
            for victim in lost:
                await_loss(victim)

        if moment == "before":
            stop()
        with pytest.raises(byzccl.TransportError) as caught:
            reduce_two(communicator, stop if moment == "mid" else lambda: None)
        assert caught.value.suspects == lost, str(caught.value)
        for victim in lost:
            assert f"rank {victim} " in str(caught.value)
        return str(caught.value)

    messages = run(n, body, lost=lost, limit=40)
    assert len({message for message in messages if message}) == 1, messages


@pytest.mark.parametrize(
    ("number", "algorithm", "moment"),
    [
        (signal.SIGKILL, "sharded", "before"),
        (signal.SIGKILL, "ring", "mid"),
        (signal.SIGSTOP, "sharded", "mid"),
        (signal.SIGSTOP, "ring", "before"),
    ],
)
def test_two_neighbours_lost_at_once_are_both_named(number, algorithm, moment):
    names_all(6, (2, 3), algorithm, moment, number)


@pytest.mark.parametrize(
    ("reason", "shown"),
    [("é" * 3000, "ééé"), ("a\x1b[2Jb\nc\x00d\u202ee\ud800", "a?[2Jb c?d?e? (step 1, ")],
    ids=["cut in the middle of a character", "control characters"],
)
@on_ranks(3)
def test_the_reason_of_an_abort_arrives_as_printable_text(rank, reason, shown):
    communicator = byzccl.Communicator(timeout=timedelta(seconds=10))
    communicator.all_reduce(torch.ones(3), "mean").wait()
    if rank == 0:
        communicator.abort(reason)
    else:
        with pytest.raises(byzccl.TransportError) as caught:
            communicator.all_reduce(torch.ones(3), "mean").wait()
        assert str(caught.value).startswith(f"rank 0 gave up: {shown}")
        assert str(caught.value).isprintable()
        assert caught.value.suspects == (0,) and communicator.failure is not None
    dist.barrier()


def test_the_verdict_of_an_earlier_run_on_the_same_store_is_not_used(monkeypatch, port):
    monkeypatch.setenv("TORCH_GLOO_LAZY_INIT", "1")  # Otherwise torch would read stale addresses.

    def suspects_if(dead: int) -> list[tuple[int, ...] | None]:
        def body(rank):
            store = dist.TCPStore("127.0.0.1", port)
            dist.init_process_group("gloo", store=store, rank=rank, world_size=4)
            communicator = byzccl.Communicator(timeout=20)
            mark(f"met{rank}")
            await_events(*(f"met{peer}" for peer in range(4)))
            if rank == dead:
                die()
            with pytest.raises(byzccl.TransportError) as caught:
                communicator.all_reduce(torch.ones(3), "mean").wait()
            assert not caught.value.contested
            return caught.value.suspects

        return run(4, body, lost={dead}, init=False, limit=40)

    assert suspects_if(3) == [(3,), (3,), (3,), None]
    assert suspects_if(1) == [(1,), None, (1,), (1,)]


@on_ranks(4, lost={3}, limit=40)
def test_a_false_verdict_is_contested(rank):
    """Rank 2 writes a verdict that blames rank 1, but rank 3 is the one that dies."""
    communicator = byzccl.Communicator(timeout=TIMEOUT)
    communicator.all_reduce(torch.ones(3), "mean").wait()
    if rank == 2:
        communicator.store.set("byzccl/verdict", b"1 1 \nrank 1 \xff\x07 closed the connection")
    dist.barrier()
    if rank == 3:
        die()
    with pytest.raises(byzccl.TransportError) as caught:
        communicator.all_reduce(torch.ones(3), "mean").wait()
    assert caught.value.suspects == (3,), str(caught.value)
    assert caught.value.contested
    assert str(caught.value).startswith("contested: the store says rank 1; this rank saw: ")
    assert str(caught.value).isprintable()
