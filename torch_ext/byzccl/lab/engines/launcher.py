# SPDX-License-Identifier: MIT
"""Starts local processes that end with their parent, and sends them requests.

The processes are forked, so that torch and the data are loaded once. Fork before torch has used
threads in this process, because a child would wait for threads that it does not have.
"""

from __future__ import annotations

import ctypes
import gc
import multiprocessing
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed import TCPStore

from byzccl._torch.compiler import import_compiler
from byzccl.lab.outcome import Progress

PR_SET_PDEATHSIG = 1  # of Linux's prctl

Handler = Callable[[Any, Progress], Any]
"""Returns the result of a request, and reports its progress meanwhile."""


class RankFailed(RuntimeError):
    """A process raised an exception or died. Any traceback is already on standard error."""


def end_with_parent(parent: int) -> None:
    """Makes Linux kill this process when the process `parent` ends, for whatever reason."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)  # The parent died before the signal was set.
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles it.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # The parent's handler is inherited.


def fork(body: Callable[[Connection], object]) -> tuple[Connection, BaseProcess]:
    """Runs body() in a child, with one end of a pipe. Returns the other end and the child."""
    import_compiler()  # torch imports it late, which each child would repeat.

    parent, (ours, theirs) = os.getpid(), multiprocessing.Pipe()

    def live() -> None:
        end_with_parent(parent)
        gc.freeze()  # Scanning the inherited objects would copy their pages.
        body(theirs)
        os._exit(0)  # Nothing is torn down, because the peers of a group may be gone already.

    process = multiprocessing.get_context("fork").Process(target=live)
    with theirs:
        process.start()
    return ours, process


def serve(start: Callable[[], Handler], pipe: Connection) -> None:
    """Answers the requests of Team.call() with the handler that start() returns."""
    try:
        handle = start()
        while True:
            result = handle(pipe.recv(), lambda *values: pipe.send(("progress", values)))
            pipe.send(("result", result))
    except Exception as error:
        pipe.send(("error", (f"{type(error).__name__}: {error}", traceback.format_exc())))


class Team:
    """Processes that run serve(). With `needs_all` false, only rank 0 must stay alive."""

    def __init__(self, pipes: list[Connection], needs_all: bool = True) -> None:
        self.ranks, self.needs_all = {pipe: rank for rank, pipe in enumerate(pipes)}, needs_all

    def call(self, request: object, progress: Progress) -> Any:
        """Sends the request to all ranks, and returns the result of rank 0. Raises RankFailed."""
        for pipe in self.ranks:
            with suppress(OSError):  # Reading from the pipe tells what has happened.
                pipe.send(request)
        while True:
            for pipe in cast(list[Connection], wait(list(self.ranks))):
                try:
                    kind, value = pipe.recv()
                except (EOFError, OSError):
                    kind, value = "error", ("its process died", "")
                if kind == "error":
                    rank, (reason, details) = self.ranks.pop(pipe), value
                    sys.stderr.write(details)
                    if rank == 0 or self.needs_all:
                        raise RankFailed(f"rank {rank} failed: {reason}")
                elif self.ranks[pipe] == 0:
                    if kind == "result":
                        return value
                    progress(*value)


@contextmanager
def launch(n: int, start: Callable[[], Handler], timeout: float) -> Iterator[list[Connection]]:
    """Forks n ranks of a Gloo group that run serve(start), and yields their pipes for a Team.

    `timeout` is the group's, in seconds. The ranks are killed at the end of the with block.
    """

    def join(rank: int) -> Handler:
        torch.set_num_threads(1)
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")  # whatever the host's name resolves to
        dist.init_process_group(
            "gloo", store=TCPStore(host, port), rank=rank, world_size=n,
            timeout=timedelta(seconds=timeout),
        )  # fmt: skip
        return start()

    children: dict[Connection, BaseProcess] = {}
    with socket.create_server(("127.0.0.1", 0), backlog=n) as listener:
        host, port = listener.getsockname()
        try:
            children.update(fork(partial(serve, partial(join, rank))) for rank in range(n))
            # This process hosts the store, so that it remains readable whichever rank dies. The
            # store starts a thread, so it is created after the last fork.
            _store = TCPStore(
                host, port, is_master=True, wait_for_workers=False,
                master_listen_fd=listener.detach(),
            )  # fmt: skip
            yield list(children)
        finally:
            for process in children.values():
                process.kill()
            for pipe, process in children.items():
                process.join()
                pipe.close()
