# SPDX-License-Identifier: MIT
"""Executes the runs of a sweep, several at a time, each in its own process."""

from __future__ import annotations

import os
import signal
import traceback
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch

from byzccl.lab import console
from byzccl.lab.engines import run_experiment
from byzccl.lab.engines.launcher import fork
from byzccl.lab.environment import environment
from byzccl.lab.experiment import Experiment
from byzccl.lab.plan import Plan, Planned, plan
from byzccl.lab.store import Store


@dataclass
class Child:
    run: Planned
    process: BaseProcess
    state: str = "running"  # In the end it is "done", "failed" or "elsewhere".
    steps: int = 0


def sweep(path: Path, experiments: Iterable[Experiment], parallel: int, threads: int = 1) -> Plan:
    """Returns the plan once each of its runs is done or has failed, here or in another process.

    At most `parallel` runs execute at a time. A run with engine = processes executes alone, so that
    its timing is meaningful. Each child uses `threads` torch threads. This process must not have
    used more than one, because the children are forked from it. They end when it ends, for any
    reason.
    """
    if parallel < 1 or threads < 1:
        raise ValueError(f"parallel and threads must be at least 1, got {parallel} and {threads}")
    planned = plan(experiments, path)
    with Store(path) as store:  # An unusable file is reported here, and not by every child.
        store.reuse(run.key for run in planned.runs)
    with console.bars() as bars:
        execute(path, planned, parallel, threads, console.SweepBar(planned, bars))
    return planned


def execute(path: Path, planned: Plan, parallel: int, threads: int, bar: console.SweepBar) -> None:
    waiting = deque(planned.to_run())
    children: dict[Connection, Child] = {}
    elsewhere: deque[Planned] = deque()
    try:
        while waiting or children or elsewhere:
            while waiting and fits(waiting[0], children, parallel):
                run = waiting.popleft()
                pipe, process = fork(partial(live, path, run, threads))
                children[pipe] = Child(run, process)
            if not children and elsewhere:
                waiting.append(elsewhere.popleft())
                with Store(path) as store:
                    store.wait_for(waiting[-1].key)
                continue
            for ready in wait(list(children)):
                assert isinstance(ready, Connection)
                child = children[ready]
                if not listen(path, ready, child):
                    bar.update(child.run, child.steps, "running")
                    continue
                del children[ready]
                if child.state == "elsewhere":
                    elsewhere.append(child.run)
                bar.update(child.run, child.steps, child.state)
    finally:
        for child in children.values():
            end_group(child.process)


def fits(run: Planned, children: dict[Connection, Child], parallel: int) -> bool:
    alone = run.experiment.engine == "processes" or any(
        child.run.experiment.engine == "processes" for child in children.values()
    )
    return len(children) < (1 if alone else parallel)


def listen(path: Path, pipe: Connection, child: Child) -> bool:
    """Receives one message from a child. Returns whether the child has ended."""
    try:
        child.state, child.steps = pipe.recv()
        return False
    except EOFError:
        pass
    pipe.close()
    child.process.join()
    if child.state == "running":
        code = child.process.exitcode or 0
        how = f"killed by signal {-code}" if code < 0 else f"ended with {code}"
        with Store(path) as store:
            row = store.row(child.run.key)
            if row is not None and row.state != "done" and not store.running(row):
                store.fail(child.run.key, f"its process was {how}")
        child.state = "failed"
    return True


def end_group(process: BaseProcess) -> None:
    """Kills a child and the processes that it started."""
    if process.pid is not None:
        try:
            os.killpg(process.pid, signal.SIGKILL)
        except ProcessLookupError:
            process.kill()  # it has not created its process group yet
    process.join()


def live(path: Path, run: Planned, threads: int, pipe: Connection) -> None:
    """The main function of a child: executes one run and records it in the store."""
    os.setpgid(0, 0)
    torch.set_num_threads(threads)
    with Store(path) as store:
        pipe.send((perform(store, run, pipe), run.experiment.steps))


def perform(store: Store, run: Planned, pipe: Connection) -> str:
    """Returns the state in which the run ended."""
    key = store.claim(run.settings, run.code, environment())
    if key is None:
        row = store.row(run.key)
        return "done" if row is not None and row.state == "done" else "elsewhere"

    def progress(step: int, accuracy: float) -> None:
        pipe.send(("running", step))

    try:
        outcome = run_experiment(run.experiment, progress)
    except Exception as error:
        short = traceback.format_exception_only(error)[-1].strip()
        store.fail(key, f"{short}\n\n{traceback.format_exc()}")
        return "failed"
    if outcome is None:
        raise RuntimeError("a run of a sweep belongs to no torchrun: start lab sweep without it")
    store.finish(key, outcome.to_json())
    return "done"
