# SPDX-License-Identifier: MIT
"""Tests signal handlers that raise in a forward pass that exchanges buffers.

The exchange completes first, and repeating the forward pass does not start a second exchange.
"""

import itertools
import signal
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from interrupts import SIGNALS, Preempted, preempt, send_soon
from ranks import await_events, mark, on_ranks
from replicas import batch, gradients, model

pytestmark = pytest.mark.fresh_ranks  # The tests set timers and tracers.

N = 3
SECONDS = timedelta(seconds=20)
PACKAGE = str(Path(byzccl.__file__).parent)


def robustified() -> DistributedDataParallel:
    ddp = model()
    byzccl.ddp.robustify(ddp, "krum(f=0)", timeout=SECONDS, robust_buffers=True)
    return ddp


def steps(
    ddp: DistributedDataParallel,
    rank: int,
    numbers: range,
    forward: Callable[[int], torch.Tensor] | None = None,
) -> list[torch.Tensor]:
    """Returns the gradients of all steps, followed by the final agreed buffers."""
    seen = []
    for step in numbers:
        ddp.zero_grad()
        output = forward(step) if forward else ddp(batch(rank, step))
        output.square().mean().backward()
        seen.append(gradients(ddp))
    ddp.eval()
    with torch.no_grad():
        ddp(batch(0, 0))
    ddp.train()
    return [*seen, *[buffer.double().clone() for buffer in ddp.module.buffers()]]


@pytest.mark.parametrize("kind", SIGNALS)
@on_ranks(N)
def test_a_handler_that_raises_while_buffers_are_exchanged(rank, kind):
    """The exception is raised when the straggler arrives, not after the timeout."""
    ddp = robustified()
    steps(ddp, rank, range(2))
    ddp(batch(rank, 2)).square().mean().backward()
    if rank == 0:
        send_soon(kind, lambda: mark("sent"))
        begin = time.monotonic()
        with pytest.raises(SIGNALS[kind][2]):
            ddp(batch(rank, 3))
        assert 0.1 < time.monotonic() - begin < 15
    elif rank == 1:
        await_events("sent")
    return steps(ddp, rank, range(3, 6))


def raising_at(event: int) -> tuple[Callable[..., Any], list[str]]:
    """Returns a tracer that raises Preempted at byzccl's `event`-th line, and a list of where."""
    lines = itertools.count()
    where: list[str] = []

    def trace(frame: FrameType, kind: str, argument: object) -> Any:
        if not frame.f_code.co_filename.startswith(PACKAGE):
            return None
        if kind == "line" and next(lines) == event:
            where.append(f"{frame.f_code.co_name}:{frame.f_lineno}")
            raise Preempted
        return trace

    return trace, where


@pytest.mark.nightly
@on_ranks(N, limit=100)
def test_an_exception_at_any_line_of_the_package(rank):
    """Each forward pass is interrupted one line later than the last, as by a signal handler."""
    ddp = robustified()
    reached: list[str] = []
    seen = []
    misses = 0
    for step in itertools.count():
        trace, where = raising_at(len(reached))
        ddp.zero_grad()
        try:
            if rank == 0:
                sys.settrace(trace)
            output = ddp(batch(rank, step))
        except Preempted:
            output = ddp(batch(rank, step))
        finally:
            sys.settrace(None)
        output.square().mean().backward()
        seen.append(gradients(ddp))
        reached += where
        misses = 0 if where else misses + 1  # The passes differ in their numbers of lines.
        past_the_last = [rank == 0 and misses == 8]
        dist.broadcast_object_list(past_the_last, 0)
        if past_the_last[0]:
            break
    if rank == 0:
        functions = {place.split(":")[0] for place in reached}
        assert functions >= {"exchange", "keep_finite"} and len(reached) > 40
    return [*seen, *steps(ddp, rank, range(2))]


@on_ranks(N, limit=100)
def test_signals_at_any_moment_of_many_forward_passes(rank):
    ddp = robustified()
    steps(ddp, rank, range(1))
    signal.signal(signal.SIGALRM, preempt)
    handled = []

    def interrupted(step: int) -> torch.Tensor:
        try:
            signal.setitimer(signal.ITIMER_REAL, 1e-4 * (1 + step % 20))
            output = ddp(batch(rank, step))
            signal.setitimer(signal.ITIMER_REAL, 0)
            return output
        except Preempted:
            handled.append(step)
            torch.set_grad_enabled(True)  # torch.no_grad() may not have exited.
            return ddp(batch(rank, step))

    tensors = steps(ddp, rank, range(1, 60), interrupted if rank == 0 else None)
    assert handled or rank != 0, "no signal came in time"
    return tensors
