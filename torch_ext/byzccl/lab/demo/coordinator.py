# SPDX-License-Identifier: MIT
"""Starts the workers once and sends each run to them."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import tempfile
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection, wait
from pathlib import Path

import torch
import torch._dynamo  # torch.optim imports it late: once here, not once in each worker
import torch.distributed as dist

from byzccl.lab.data import Dataset
from byzccl.lab.demo.runs import DemoResult, DemoSettings, Run
from byzccl.lab.demo.worker import Worker

# Called with the completed steps and the accuracy of the current run.
Progress = Callable[[int, float], None]


class WorkerFailed(RuntimeError):
    """A worker raised or died; the message carries its traceback."""


class Team:
    """The worker processes, each connected by a pipe."""

    def __init__(self, pipes: list[Connection]) -> None:
        self.pipes = pipes

    def train(self, run: Run, progress: Progress = lambda step, accuracy: None) -> DemoResult:
        """Executes one run on all workers and returns rank 0's result. Raises WorkerFailed."""
        for pipe in self.pipes:
            pipe.send(run)
        result: DemoResult | None = None
        waiting = list(self.pipes)
        while waiting:
            for ready in wait(waiting):
                pipe = next(p for p in waiting if p is ready)
                rank = self.pipes.index(pipe)
                try:
                    kind, value = pipe.recv()
                except EOFError:
                    raise WorkerFailed(f"worker {rank} died") from None
                if kind == "progress":
                    progress(*value)
                elif kind == "error":
                    raise WorkerFailed(f"worker {rank} failed:\n{value}")
                else:
                    waiting.remove(pipe)
                    if rank == 0:
                        result = value
        assert result is not None
        return result


@contextmanager
def team(settings: DemoSettings, dataset: Dataset) -> Iterator[Team]:
    """Starts the workers for the duration of a with block.

    The workers are forked, so that torch and the data are loaded once. Call this before torch has
    done any parallel work in this process. All workers end with the block, even after an error.
    """
    context = multiprocessing.get_context("fork")
    pipes: list[Connection] = []
    processes = []
    with tempfile.TemporaryDirectory(prefix="byzccl-") as folder:
        for rank in range(settings.workers):
            ours, theirs = context.Pipe()
            process = context.Process(
                target=serve,
                args=(rank, settings, dataset, Path(folder) / "store", theirs, [*pipes, ours]),
                daemon=True,
            )
            process.start()
            theirs.close()
            pipes.append(ours)
            processes.append(process)
        try:
            yield Team(pipes)
            for pipe in pipes:
                pipe.send(None)
            for process in processes:
                process.join(10)
        finally:
            for process in processes:
                process.kill()
                process.join()
            for pipe in pipes:
                pipe.close()


def serve(
    rank: int,
    settings: DemoSettings,
    dataset: Dataset,
    store: Path,
    pipe: Connection,
    others: list[Connection],
) -> None:
    """The main function of a worker: executes runs from the pipe until it receives None."""
    for other in others:
        other.close()  # close the parent's inherited ends, so that its death reads as end of file
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the parent's handler is inherited, too
    # Exclude inherited objects from garbage collection: scanning them would copy their pages.
    gc.freeze()
    try:
        torch.set_num_threads(1)
        # This warning concerns the first layer's gradient, whose single channel has no meaningful
        # stride.
        warnings.filterwarnings("ignore", "Grad strides do not match bucket view strides")
        # All workers are on this machine, whatever its host name resolves to.
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        dist.init_process_group(
            "gloo", init_method=f"file://{store}", rank=rank, world_size=settings.workers
        )
        worker = Worker(settings, dataset)

        def progress(step: int, accuracy: float) -> None:
            if rank == 0:
                pipe.send(("progress", (step, accuracy)))

        while (run := pipe.recv()) is not None:
            pipe.send(("done", worker.train(run, progress)))
    except (EOFError, KeyboardInterrupt):
        pass  # the parent has exited or is stopping the workers
    except BaseException:
        pipe.send(("error", traceback.format_exc()))
    finally:
        # Do not destroy the process group: other ranks may have exited, and nothing outlives the
        # run.
        os._exit(0)
