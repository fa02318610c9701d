# SPDX-License-Identifier: MIT
"""Tests signal handlers that raise (Ctrl-C, preemption, timers).

As with plain DDP, the step completes first, and all ranks continue together.
"""

import itertools
import signal
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._collectives.injection import Tamper
from interrupts import SIGNALS, Preempted, preempt, send_soon
from ranks import await_events, mark, on_ranks
from replicas import batch, gradients, model, once, train

N = 3


RULES = [None, "mean", "krum(f=0)", "centered_clipping(tau=1)"]  # None: plain DDP


def robustified(
    rule: str | None, tamper: Tamper | None = None
) -> tuple[DistributedDataParallel, byzccl.ddp.Robust | None]:
    ddp = model(broadcast_buffers=False)
    with byzccl.attack.inject(tamper=tamper):
        return ddp, rule and byzccl.ddp.robustify(ddp, rule)


def go_on(ddp: DistributedDataParallel, rank: int) -> list[torch.Tensor]:
    """Returns the current gradients, those of two more steps, and the final parameters."""
    halfway = gradients(ddp)
    return [halfway, *train(ddp, rank, 2), *[p.detach().clone() for p in ddp.parameters()]]


@pytest.mark.parametrize("rule", RULES)
@on_ranks(N)
def test_a_handler_that_raises_while_a_rank_waits(rank, rule):
    ddp, _ = robustified(rule)
    train(ddp, rank, 2)  # buckets are rebuilt after the first step
    seen = []
    for kind, (_, _, raised, _) in SIGNALS.items():
        ddp.zero_grad()
        loss = ddp(batch(rank, 2)).square().mean()
        if rank == 0:
            send_soon(kind, partial(mark, kind))
        if rank == 1:
            await_events(kind)
        with pytest.raises(raised) if rank == 0 else nullcontext():
            loss.backward()
        seen += go_on(ddp, rank)
    return seen


@pytest.mark.parametrize("kind", SIGNALS)
@pytest.mark.parametrize("rule", RULES[1:])
@on_ranks(N)
def test_a_handler_that_raises_inside_a_tamper(rank, rule, kind):
    _, _, raised, outside = SIGNALS[kind]
    bucket = itertools.count()
    waits = []

    def tamper(gradient: torch.Tensor) -> None:
        if waits and next(bucket) == 1:  # neither the first nor the last
            waits.clear()
            send_soon(kind)
            time.sleep(10)

    ddp, robust = robustified(rule, tamper=tamper)
    train(ddp, rank, 2)
    ddp.zero_grad()
    loss = ddp(batch(rank, 2)).square().mean()
    if rank == 0:
        waits.append(True)
        with pytest.raises(outside):
            loss.backward()
        assert isinstance(robust.error, raised)
    else:
        loss.backward()
        assert robust.error is None
    assert robust.report().step == 2
    return go_on(ddp, rank)


def go_forward(module: torch.nn.Module) -> None:
    for step in itertools.count():
        module(batch(0, step))


@on_ranks(N)
def test_a_handler_that_raises_in_the_forward_pass(rank):
    ddp, _ = robustified("krum(f=0)")
    train(ddp, rank, 2)
    if rank == 0:
        send_soon("timer")
        with pytest.raises(Preempted):
            go_forward(ddp.module)
    ddp.zero_grad()
    once(ddp, rank, 2)
    return go_on(ddp, rank)


@on_ranks(N, limit=60)
def test_signals_at_any_moment_of_many_steps(rank):
    """The step completes wherever in backward() a signal handler raises."""
    steps = 60
    ddp, _ = robustified("krum(f=0)")
    train(ddp, rank, 1)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.01)
    handled = []
    signal.signal(signal.SIGALRM, preempt)
    for step in range(steps):
        optimizer.zero_grad()
        loss = ddp(batch(rank, step)).square().mean()
        if rank == 0:
            try:
                signal.setitimer(signal.ITIMER_REAL, 1e-4 * (1 + step % 20))
                loss.backward()
                signal.setitimer(signal.ITIMER_REAL, 0)
            except Preempted:
                handled.append(step)
            # If the signal came before backward() began, the other ranks still wait for it.
            if ddp.module.last.bias.grad is None:
                loss.backward()
        else:
            loss.backward()
        optimizer.step()
    assert handled or rank != 0, "no signal came in time"
    return [p.detach() for p in ddp.parameters()]


def frames_of_the_package(action: Callable[[], None]) -> tuple[int, list[str]]:
    """Returns the number of profile events on this thread, and the byzccl functions that ran."""
    package = str(Path(byzccl.__file__).parent)
    frames = []
    sys.setprofile(lambda frame, event, argument: frames.append(frame.f_code))
    try:
        action()
    finally:
        sys.setprofile(None)
    ours = [code.co_name for code in frames if code.co_filename.startswith(package)]
    return len(frames), ours


@pytest.mark.parametrize("rule", RULES[1:])
@on_ranks(N)
def test_no_python_runs_in_the_hook(rank, rule):
    ddp, _ = robustified(rule)
    train(ddp, rank, 2)
    loss = ddp(batch(rank, 2)).square().mean()
    count, ours = frames_of_the_package(loss.backward)
    assert count > 0 and ours == []

    tampered, _ = robustified(rule, tamper=lambda gradient: None)
    loss = tampered(batch(rank, 2)).square().mean()
    _, ours = frames_of_the_package(loss.backward)
    assert ours == []  # The tamper function is the caller's code.


@on_ranks(N)
def test_a_tamper_that_raises_in_the_shadow_of_a_rank_that_has_joined(rank):
    """A joined rank has no backward pass, so the error is raised when it waits for the futures."""
    failing = []

    def tamper(gradient: torch.Tensor) -> None:
        if failing:
            raise KeyError(failing.pop())

    ddp, robust = robustified("mean", tamper=tamper)
    train(ddp, rank, 2)
    if rank == 0:
        failing.append("no such adversary")
        with pytest.raises(RuntimeError, match="no such adversary"):
            ddp._match_all_reduce_for_bwd_pass()
        assert isinstance(robust.error, KeyError)
    else:
        once(ddp, rank, 2)
    assert robust.report().step == 2
    once(ddp, rank, 3)
    assert robust.error is None
