# SPDX-License-Identifier: MIT
"""Runs ranks as forked processes, so torch is imported only once and tests start quickly."""

import contextlib
import faulthandler
import gc
import os
import pickle
import random
import signal
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Collection, Iterator
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # DDP imports this slow module. Import it once, before forking.
import torch.distributed as dist
from torch.distributed.distributed_c10d import _world


def free_port() -> int:
    """Returns a free port below the ephemeral range, so no outgoing connection can take it."""
    while True:
        port = random.SystemRandom().randrange(15_000, 32_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def _host_store(port: int) -> dist.Store:
    return dist.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False)


@contextlib.contextmanager
def hosted_store(host: Callable[[int], dist.Store] = _host_store) -> Iterator[int]:
    """Hosts a store in a separate process and yields its port.

    In this process, the store's thread could hold a lock during a fork, which would hang the rank.
    """
    port = free_port()
    heard, told = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            store = host(port)
            os.write(told, b"!")
            while store is not None and os.getppid() != 1:
                time.sleep(1)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(told)
    try:
        with open(heard, "rb") as pipe:
            assert pipe.read(1), f"no store listens on port {port}"
        yield port
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def join_world(rank: int, n: int, where: str) -> None:
    dist.init_process_group(
        "gloo", init_method=where, rank=rank, world_size=n, timeout=timedelta(seconds=30)
    )


_folder = Path()
"""In a rank: the folder of its run, where empty files mark what has happened."""


def mark(event: str) -> None:
    """Marks an event, which releases the ranks that await it."""
    (_folder / event).touch()


def await_events(*events: str) -> None:
    """Waits until all of these are marked, or a rank has failed the test."""
    while not all((_folder / event).exists() for event in events):
        if (_folder / "failed").exists():
            return
        time.sleep(0.002)


def await_loss(rank: int) -> None:
    """Waits until all threads of that rank have ended or stopped."""
    await_events(f"halted{rank}")


def _run_body(
    rank: int, n: int, body: Callable[[int], Any], where: str | None, lost: Collection[int]
) -> Any:
    """Runs `body`, with the synchronization that Gloo needs at the start and the end.

    Gloo fails on a rank that is still connecting when another one exits. Therefore no rank starts
    before all have joined, and a rank that has created groups waits for the others before it exits.
    Any other rank exits at once, which byzccl must tolerate.
    """
    if where is not None:
        join_world(rank, n, where)
        mark(f"connected{rank}")
        await_events(*(f"connected{peer}" for peer in range(n)))
    groups = len(_world.pg_map)
    result = body(rank)
    mark(f"returned{rank}")
    if len(_world.pg_map) > groups and rank not in lost:
        await_events(*(f"returned{peer}" for peer in range(n) if peer not in lost))
    return result


def _child(rank: int, work: Callable[[], Any], folder: Path) -> None:
    global _folder
    _folder = folder
    # The garbage collector would otherwise scan the parent's objects and so copy all their pages.
    gc.freeze()
    status = 1
    try:
        torch.set_num_threads(1)
        result = work()
        gc.collect()
        if dist.is_initialized():
            dist.destroy_process_group()
        (folder / f"result{rank}").write_bytes(pickle.dumps(result))
        status = 0
    except BaseException:
        (folder / f"error{rank}").write_text(traceback.format_exc())
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def run(
    n: int,
    body: Callable[[int], Any],
    *,
    limit: float = 30.0,
    lost: Collection[int] = (),
    tcp: bool = False,
    init: bool = True,
) -> list[Any]:
    """Returns the results of body(rank) on n ranks, each in a process of its own.

    A rank that raises, dies or does not end within `limit` seconds fails the test with its
    traceback; ranks in `lost` are meant to die or hang, are killed at the end, and give None. With
    `tcp` rank 0 hosts the store, otherwise it is a file. Without `init` there is no process group.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        where = f"tcp://127.0.0.1:{free_port()}" if tcp else f"file://{folder}/store"
        sys.stdout.flush()
        sys.stderr.flush()
        pids: dict[int, int] = {}
        for rank in range(n):
            pid = os.fork()
            if pid == 0:
                faulthandler.enable()
                faulthandler.dump_traceback_later(max(1.0, limit - 1), exit=False)
                work = partial(_run_body, rank, n, body, where if init else None, lost)
                _child(rank, work, folder)
            pids[rank] = pid
        failures = _collect(pids, limit, lost, folder)
        if failures:
            raise AssertionError("\n".join(failures))
        return [
            None if rank in lost else pickle.loads((folder / f"result{rank}").read_bytes())
            for rank in range(n)
        ]


def _collect(pids: dict[int, int], limit: float, lost: Collection[int], folder: Path) -> list[str]:
    failures = []
    deadline = time.monotonic() + limit
    running = dict(pids)
    while set(running) - set(lost):
        for rank, pid in list(running.items()):
            done, status = os.waitpid(pid, os.WNOHANG | os.WUNTRACED)
            if done == 0:
                continue
            (folder / f"halted{rank}").touch()
            if os.WIFSTOPPED(status):
                continue
            del running[rank]
            if status != 0 and rank not in lost:
                said = folder / f"error{rank}"
                text = said.read_text() if said.exists() else f"wait status {status}"
                failures.append(f"rank {rank}: {text}")
                (folder / "failed").touch()
                deadline = min(deadline, time.monotonic() + 3)
        if time.monotonic() > deadline:
            failures += [f"rank {rank}: did not end in time" for rank in set(running) - set(lost)]
            break
        time.sleep(0.002)
    for pid in running.values():
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    return failures
