# SPDX-License-Identifier: MIT
"""Runs one node as a process, serving its requests with a byzccl.Node or a communicator."""

from __future__ import annotations

import math
import os
import signal
import time
from typing import Any

import torch
import torch.distributed as dist

from byzccl import attack as adversaries
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.node import Node
from byzccl.errors import Error, QuorumError, TransportError
from byzccl.lab.adversary import on_messages
from byzccl.lab.engines.history import History
from byzccl.lab.engines.setup import Setup
from byzccl.lab.engines.snapshots import Snapshots
from byzccl.lab.experiment import ALL_REDUCES
from byzccl.lab.outcome import Outcome, Progress
from byzccl.lab.systems.aggregator import history_filter_of, rows_without_weight
from byzccl.lab.systems.byzantine import AttackFailed
from byzccl.lab.systems.requests import (
    AllReduce,
    Collect,
    Crash,
    Excluded,
    Gradient,
    Heard,
    Kind,
    Overtaken,
    Pause,
    Publish,
    QuorumLost,
    Record,
    advance,
)


class Member:
    """One node of the experiment. Rank r of the default process group is node r."""

    def __init__(self, setup: Setup, progress: Progress) -> None:
        """Only node 0 calls `progress`; its steps represent the whole run."""
        self.setup, self.e, self.progress = setup, setup.e, progress
        self.number = dist.get_rank()
        self.node = Node(count=setup.start.numel(), kinds=len(Kind), timeout=self.e.timeout)
        self.communicator = self._communicator()
        self.history_filter = history_filter_of(self.e)
        workers = setup.nodes.workers
        self.learner = setup.learner(self.number) if self.number in workers else None
        self.history = History(self.e.steps)
        self.account = Outcome(self.e, heard=self.history.steps)  # this node's share of the outcome
        self.snapshots = Snapshots(setup.start, self.e.steps)
        self.silent: set[int] = set()  # nodes that missed a deadline and have sent nothing since
        self.attack_error: str | None = None  # node 0 raises it after the run
        self.begin = 0.0

    def _communicator(self) -> Communicator | None:
        e = self.e
        if e.system not in ALL_REDUCES:
            return None
        attack = self.setup.nodes.attack_of(self.number)
        deceit = attack if on_messages(attack) else "none"
        with adversaries.inject(deceit=deceit):
            return Communicator(
                algorithm=e.system,
                timeout=e.timeout,
                integrity=e.integrity,
                sketch_seed=e.seed if e.system == "sketched" else None,
            )

    def run(self) -> None:
        """Runs the node's role to its end. The reason for an early end is in `account`."""
        role = self.setup.node(self.number)
        answer: Any = None
        self.begin = time.perf_counter()
        while True:
            try:
                request = advance(role, answer)
            except StopIteration:
                return
            except AttackFailed as error:
                self.attack_error = str(error)
                return
            except (QuorumLost, Overtaken, Error) as error:
                self.account.failed = f"node {self.number} ended: {error}"
                return
            answer = self.handle(request)

    def handle(self, request: Any) -> Any:
        if isinstance(request, Publish):
            return self.publish(request)
        if isinstance(request, Collect):
            return self.collect(request)
        if isinstance(request, Gradient):
            assert self.learner is not None
            return self.learner.gradient(request)
        if isinstance(request, AllReduce):
            return self.all_reduce(request)
        if isinstance(request, Record):
            since = time.perf_counter() - self.begin
            self.snapshots.keep(request.step, request.model, since)
            if self.number == 0:
                self.progress(request.step, math.nan)
            return None
        if isinstance(request, Pause):
            return time.sleep(request.seconds)
        if isinstance(request, Crash):
            os.kill(os.getpid(), signal.SIGKILL)
        assert isinstance(request, Excluded)
        return self.account.exclude(request.nodes)

    def publish(self, request: Publish) -> None:
        if not request.to:
            return
        vector = request.vector.detach()
        if request.kind.is_of_system and self.setup.nodes.is_honest(self.number):
            self.account.bytes_sent += len(request.to) * vector.nbytes
            self.account.messages += len(request.to)
        self.node.publish(int(request.kind), request.step, vector, request.to)

    def collect(self, request: Collect) -> Heard | Exception:
        """Calls hear() and records the senders in the history."""
        found = self.hear(request)
        if isinstance(found, Heard):
            self.history.add(self.number, request.kind, request.step, found.nodes)
        return found

    def hear(self, request: Collect) -> Heard | Exception:
        """Returns the first q vectors, or fewer after a timeout or if no more can arrive."""
        begin = time.monotonic()
        sources = set(request.sources)
        expected = sources - self.silent
        q = max(request.least, min(request.q, len(expected)))
        while True:
            try:
                found = self.node.collect(
                    int(request.kind), request.step, q,
                    self.e.timeout if expected else 0.0,
                    sources=request.sources, own=request.own,
                )  # fmt: skip
            except QuorumError as error:
                possible = sources - {*error.gone, *error.passed}
                if not error.timed_out and len(possible) >= q:
                    return Overtaken(error.next_step)  # a whole quorum is at a later step
                came = possible - set(error.missing) if error.timed_out else possible
                if len(came) >= request.least:
                    if error.timed_out:
                        self.silent |= sources - came
                    q = len(came)
                    continue
                over = time.monotonic() - begin > request.patience * self.e.timeout
                if error.timed_out and expected and not over:
                    continue
                return Overtaken(error.next_step) if error.passed else QuorumLost(str(error))
            self.silent -= set(found.ranks)
            return Heard(found.ranks, found.rows)

    def all_reduce(self, request: AllReduce) -> torch.Tensor | Exception | None:
        assert self.communicator is not None
        vector = request.vector.detach().clone()
        before = self.communicator.bytes_sent
        try:
            pending = self.communicator.all_reduce(
                vector, self.e.rule_text, request.previous, history_filter=self.history_filter
            )
            pending.wait()
            report = pending.report()
        except TransportError as error:
            return QuorumLost(str(error))
        if self.setup.nodes.is_honest(self.number):
            self.account.bytes_sent += self.communicator.bytes_sent - before
        if self.number == 0:
            self.account.exclude(rows_without_weight(report))
        return None if report.failed else vector

    def close(self) -> None:
        self.node.close()
        if self.communicator is not None:
            self.communicator.close()
