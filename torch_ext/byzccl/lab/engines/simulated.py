# SPDX-License-Identifier: MIT
"""The engine that simulates all nodes in one process. The seed determines the schedule."""

from __future__ import annotations

import heapq
import itertools
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

from byzccl.errors import Error
from byzccl.lab.engines.history import History
from byzccl.lab.engines.inbox import Inbox
from byzccl.lab.engines.reduction import Reduction
from byzccl.lab.engines.setup import Setup
from byzccl.lab.experiment import Experiment
from byzccl.lab.learner import gradients
from byzccl.lab.observer import Observer
from byzccl.lab.outcome import HeardBy, Outcome, Progress
from byzccl.lab.systems.requests import (
    AllReduce,
    Collect,
    Crash,
    Excluded,
    Gradient,
    Overtaken,
    Pause,
    Publish,
    QuorumLost,
    Record,
    Role,
    advance,
)

WAITS = object()
"""Returned instead of an answer when the node must wait."""


@dataclass
class SimulatedNode:
    """A node and what it waits for."""

    number: int
    role: Role
    inbox: Inbox
    wanted: Any = None  # the pending request
    since: int = 0  # request counter, used to ignore the timers of earlier requests
    patience: float = 0.0  # length of the current timer, in timeouts
    done: bool = False


class Simulation:
    """A discrete-event simulation. Simultaneous events run in creation order, urgent first."""

    def __init__(self, e: Experiment, progress: Progress, replay: list[HeardBy] | None) -> None:
        self.e, self.progress = e, progress
        self.setup = Setup(e)
        self.nodes = self.setup.nodes
        self.outcome = Outcome(e, notes=self.setup.notes())
        self.observer = Observer(e, self.setup.task, self.setup.dataset, self.outcome)
        self.history = History(e.steps)
        record = None if replay is None else History(e.steps, replay)
        self.simulated = [
            SimulatedNode(k, self.setup.node(k), Inbox(k, e.steps, self.history, record))
            for k in self.nodes.all
        ]
        self.learners = {k: self.setup.learner(k) for k in self.nodes.workers}
        self.reduction = Reduction(e, self.nodes)
        self.random = np.random.default_rng([e.seed, e.steps])
        self.now = 0.0
        self.recorded = 0.0  # time of the last recorded model; stale timers may fire later
        self.order = itertools.count()
        self.events: list[tuple[float, bool, int, Callable[[], None]]] = []
        self.computing: list[tuple[SimulatedNode, Gradient]] = []
        self.models: dict[int, dict[int, torch.Tensor]] = defaultdict(dict)  # not yet evaluated
        self.looked_at = 0

    def run(self) -> Outcome:
        start = time.perf_counter()
        self.observer.see(0, dict.fromkeys(self.setup.observed, self.setup.start), 0.0)
        for node in self.simulated:
            self.resume(node, None)
        while self.computing or self.events:
            if self.computing and (not self.events or self.events[0][0] > self.now):
                self.compute()
                continue
            self.now, _, _, event = heapq.heappop(self.events)
            event()
        for step in sorted(self.models):
            self.look(step)
        if lacking := self.reduction.lacking():
            self.outcome.failed = lacking
        self.outcome.heard = self.history.steps
        self.outcome.seconds = self.recorded if self.e.delays else time.perf_counter() - start
        return self.outcome

    def at(self, moment: float, event: Callable[[], None], urgent: bool = False) -> None:
        heapq.heappush(self.events, (moment, not urgent, next(self.order), event))

    def message_seconds(self) -> float:
        """The delay of a message that belongs to the simulated system itself."""
        return self.drawn_seconds()

    def drawn_seconds(self) -> float:
        """The delay of a message or gradient. It is exponential, so that a few are very late."""
        return float(self.random.exponential(self.e.delays)) if self.e.delays else 0.0

    def resume(self, node: SimulatedNode, answer: Any) -> None:
        """Runs the node until it has to wait."""
        while not node.done:
            try:
                request = advance(node.role, answer)
            except StopIteration:
                node.done = True
                return
            except (QuorumLost, Overtaken, Error) as error:
                node.done = True
                if self.nodes.is_honest(node.number) and self.outcome.failed is None:
                    self.outcome.failed = f"node {node.number} ended: {error}"
                return
            node.wanted, node.since, node.patience = request, node.since + 1, 0.0
            answer = self.handle(node, request)
            if answer is WAITS:
                return

    def handle(self, node: SimulatedNode, request: Any) -> Any:
        """The answer, or WAITS."""
        if isinstance(request, Publish):
            return self.publish(node, request)
        if isinstance(request, Collect):
            return self.collect(node, request)
        if isinstance(request, Gradient):
            self.computing.append((node, request))
            return WAITS
        if isinstance(request, AllReduce):
            if self.reduction.add(node.number, request):
                self.reduce(request.vector.nbytes)
            return WAITS
        if isinstance(request, Record):
            return self.record(node, request)
        if isinstance(request, Pause):
            self.at(self.now + request.seconds, partial(self.resume, node, None))
            return WAITS
        if isinstance(request, Crash):
            node.done = True
            return WAITS
        assert isinstance(request, Excluded)
        return self.outcome.exclude(request.nodes)

    def publish(self, node: SimulatedNode, request: Publish) -> None:
        """Schedules delivery. Messages to and from adversaries are instant: the worst case.

        They are urgent too, because without delays the honest messages would fill a quorum first.
        """
        counted = request.kind.is_of_system and self.nodes.is_honest(node.number)
        vector = request.vector.detach()
        if counted:
            self.outcome.bytes_sent += len(request.to) * vector.nbytes
            self.outcome.messages += len(request.to)
        for to in request.to:
            moment = self.now + (self.message_seconds() if counted else 0.0)
            arrival = partial(self.arrive, self.simulated[to], node.number, request, vector)
            self.at(moment, arrival, urgent=not counted)

    def arrive(
        self, node: SimulatedNode, sender: int, request: Publish, vector: torch.Tensor
    ) -> None:
        if node.done:
            return
        node.inbox.add(sender, request.kind, request.step, vector)
        wanted = node.wanted
        if isinstance(wanted, Collect) and wanted.kind == request.kind:
            answer = self.collect(node, wanted)
            if answer is not WAITS:
                self.resume(node, answer)

    def collect(self, node: SimulatedNode, request: Collect) -> Any:
        answer = node.inbox.answer(request)
        if answer is not None:
            return answer
        patience = 1.0 if node.inbox.has_least(request) else request.patience
        if patience != node.patience:
            node.patience = patience
            limit = self.now + patience * self.e.timeout
            self.at(limit, partial(self.give_up, node, request, node.since))
        return WAITS

    def give_up(self, node: SimulatedNode, request: Collect, since: int) -> None:
        if not node.done and node.since == since:
            self.resume(node, node.inbox.at_deadline(request))

    def compute(self) -> None:
        """Computes all pending gradients: vectorized, or one by one if `exact` is set."""
        jobs, self.computing = self.computing, []
        learners = [self.learners[node.number] for node, _ in jobs]
        wanted = [request for _, request in jobs]
        if self.e.exact or len(jobs) == 1:
            found = [one.gradient(w) for one, w in zip(learners, wanted, strict=True)]
        else:
            found = list(gradients(learners, wanted))
        for (node, _), result in zip(jobs, found, strict=True):
            self.at(self.now + self.drawn_seconds(), partial(self.resume, node, result))

    def reduce(self, vector_bytes: int) -> None:
        results, left_out = self.reduction.results()
        honest = len(self.nodes.honest_workers)
        self.outcome.bytes_sent += honest * self.reduction.bytes_of_node(vector_bytes)
        self.outcome.exclude(left_out)
        for node, result in results.items():
            self.at(self.now, partial(self.resume, self.simulated[node], result))

    def record(self, node: SimulatedNode, request: Record) -> None:
        """Stores a model. A step is evaluated once every observed node has recorded its model."""
        if node.number not in self.setup.observed:
            return
        self.recorded = self.now
        self.models[request.step][node.number] = request.model
        while len(self.models.get(self.looked_at + 1, {})) == len(self.setup.observed):
            self.look(self.looked_at + 1)

    def look(self, step: int) -> None:
        accuracy = self.observer.see(step, self.models.pop(step), self.recorded)
        self.looked_at = step
        if accuracy is not None:
            self.progress(step, accuracy)
