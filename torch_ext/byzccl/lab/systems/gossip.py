# SPDX-License-Identifier: MIT
"""Gossip: every node has its own model and communicates only with its neighbours in a graph.

    every node   half = the optimizer's step along its own gradient
    every node   half -> every neighbour
    every node   model = a robust mix of its own half and those of its neighbours

LEARN (`learn`) sends gradients first, lets neighbours agree on them in rounds whose number grows
with the logarithm of the step, then mixes models: El-Mhamdi et al., "Collaborative Learning in the
Jungle", NeurIPS 2021.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property

import torch

from byzccl.lab import graph
from byzccl.lab.adversary import asks_rule
from byzccl.lab.systems.aggregator import Aggregator
from byzccl.lab.systems.byzantine import LiarAmongNeighbours, with_lies
from byzccl.lab.systems.mixing import Mixer, check_mixing, is_of_gossip
from byzccl.lab.systems.momentum import Momentum
from byzccl.lab.systems.nodes import Nodes, System
from byzccl.lab.systems.optimizer import Optimizer
from byzccl.lab.systems.parameter_server import check_quorum
from byzccl.lab.systems.requests import (
    Collect,
    Excluded,
    Heard,
    Kind,
    Overtaken,
    Part,
    Record,
    Role,
    each_step,
    follow,
)

ROUNDS = 64
"""More than the rounds of agreement in any step: a round's number is step * ROUNDS + round."""


class Gossip(System):
    """Nodes are workers; there are no servers."""

    @cached_property
    def found(self) -> graph.Graph:
        return graph.parse(self.e.graph, self.e.workers)

    def check(self) -> None:
        e, found = self.e, self.found
        check_quorum("quorum", e.quorum, 1, e.workers - 1)
        check_mixing(e, found)
        if is_of_gossip(e.rule) and asks_rule(e.attack):
            raise ValueError(f"{e.attack} tries its vectors on a rule of byzccl, got {e.rule}")
        if e.learn and is_of_gossip(e.rule):
            raise ValueError(f"learn combines gradients by a rule of byzccl, got {e.rule}")
        if not found.is_connected(without=self.nodes.byzantine_workers):
            raise ValueError(
                f"without its {e.byzantine} Byzantine nodes {e.graph} is not connected: "
                "no rule can bring the honest ones together"
            )

    def decisions_on(self, worker: int) -> float:
        return sum(map(self.nodes.steps_of, (worker, *self.found.neighbours[worker])))

    def notes(self) -> list[str]:
        degrees = sorted(len(others) for others in self.found.neighbours)
        return [
            f"{self.e.graph}: degrees {degrees[0]} to {degrees[-1]}, spectral gap "
            f"{self.found.spectral_gap():.4f}"
        ]

    def node(self, number: int, start: torch.Tensor) -> Role:
        honest = each_step(self.e.steps, Peer(self.nodes, self.found, number, start).take)
        return lie(self.nodes, self.found, number, honest) if self.nodes.lies(number) else honest


class Peer:
    """An honest node."""

    def __init__(self, nodes: Nodes, found: graph.Graph, number: int, start: torch.Tensor) -> None:
        self.nodes, self.e, self.number = nodes, nodes.experiment, number
        self.neighbours = found.neighbours[number]
        self.mixer = Mixer(nodes, found, number)
        self.momentum, self.model = Momentum(self.e.momentum), start.clone()
        self.aggregator, self.optimizer = Aggregator(nodes), Optimizer(self.e)

    def take(self, step: int) -> Part:
        gradient = yield from self.nodes.gradient(self.momentum, self.model, step)
        if self.e.learn:
            gradient = yield from self.agree(gradient, step)
        half = self.optimizer.step(self.model, gradient, step)
        heard = yield from self.exchange(Kind.MODEL, step, half)
        self.model, left_out = self.mixer.mix(heard, step, self.model)
        yield Excluded(left_out)
        yield Record(step + 1, self.model)

    def exchange(self, kind: Kind, number: int, vector: torch.Tensor) -> Part:
        """Exchanges vectors with the neighbours. Up to f vectors of the quorum may be missing."""
        yield from self.nodes.tell(self.number, kind, number, vector, self.neighbours)
        q = 1 + min(len(self.neighbours), self.e.quorum or len(self.neighbours))
        sources = tuple(sorted((*self.neighbours, self.number)))
        heard: Heard = yield Collect(
            kind, number, sources, q, max(1, q - self.e.declared_f), own=vector
        )
        return heard

    def agree(self, gradient: torch.Tensor, step: int) -> Part:
        """LEARN: the aggregate of gradients, then rounds in which neighbours agree on it."""
        aggregator = self.aggregator
        aggregator.previous = None  # Each step's agreement restarts.
        heard = yield from self.exchange(Kind.GRADIENT, step, gradient)
        result, _ = aggregator.combine(heard, step, self.model, heard.nodes.index(self.number))
        for turn in range(rounds_of(step)):
            mine = gradient if result is None else result
            with in_steps():
                heard = yield from self.exchange(Kind.AGREEMENT, step * ROUNDS + turn, mine)
            result, _ = aggregator.combine(heard, step, self.model, heard.nodes.index(self.number))
        return gradient if result is None else result


@contextmanager
def in_steps() -> Iterator[None]:
    """Converts the round number of an Overtaken exception to a training step."""
    try:
        yield
    except Overtaken as gone:
        raise Overtaken(gone.step // ROUNDS) from None


def rounds_of(step: int) -> int:
    """ceil(log2(t + 1)) for step t, which counts from 1."""
    return math.ceil(math.log2(step + 2))


def lie(nodes: Nodes, found: graph.Graph, number: int, honest: Role) -> Role:
    """A Byzantine node: it sees all honest vectors and sends crafted ones to its neighbours."""
    e = nodes.experiment
    models, gradients, agreements = (
        LiarAmongNeighbours(nodes, number, kind, found)
        for kind in (Kind.MODEL, Kind.GRADIENT, Kind.AGREEMENT)
    )
    if models.needs_own:
        return with_lies(honest, models, gradients, agreements)

    def take(step: int) -> Part:
        if e.learn:
            yield from gradients.lie(step)
            for turn in range(rounds_of(step)):
                with in_steps():
                    yield from agreements.lie(step * ROUNDS + turn)
        yield from models.lie(step)

    return follow(e.steps, take)
