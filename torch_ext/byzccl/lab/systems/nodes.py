# SPDX-License-Identifier: MIT
"""The nodes of an experiment: servers and workers, honest and Byzantine, and how they talk."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

import torch

from byzccl.lab import adversary
from byzccl.lab.experiment import Experiment
from byzccl.lab.systems.fault import is_fault, parse
from byzccl.lab.systems.momentum import Momentum
from byzccl.lab.systems.requests import Gradient, Kind, Part, Publish, Role

ModuleAt = Callable[[torch.Tensor], torch.nn.Module]
"""Turns a model [d] into a module. A system that is only checked, and not run, needs none."""


class Nodes:
    """Node numbering: servers come first. The last servers and the last workers are Byzantine."""

    def __init__(self, experiment: Experiment, servers: int, module_at: ModuleAt | None) -> None:
        """`servers` is 0 if every node is a worker."""
        self.experiment, self.module_at = experiment, module_at
        e = experiment
        self.servers = tuple(range(servers))
        self.workers = tuple(range(servers, servers + e.workers))
        lying = e.byzantine_servers if servers else 0
        self.honest_servers = self.servers[: servers - lying]
        self.honest_workers = self.workers[: e.workers - e.byzantine]
        self.byzantine_servers = self.servers[servers - lying :]
        self.byzantine_workers = self.workers[e.workers - e.byzantine :]

    @property
    def all(self) -> tuple[int, ...]:
        return self.servers + self.workers

    def is_honest(self, node: int) -> bool:
        return node in self.honest_servers or node in self.honest_workers

    def worker_number(self, node: int) -> int:
        """The node's index among the workers, which selects its part of the data."""
        return node - len(self.servers)

    def attack_of(self, node: int) -> str:
        """The attack of a Byzantine node; "none" for the others."""
        if self.is_honest(node):
            return "none"
        e = self.experiment
        return e.attack if node in self.workers else e.attack_of_servers

    def lies(self, node: int) -> bool:
        """Whether the node sends crafted vectors or altered messages instead of its own vectors."""
        text = self.attack_of(node)
        return adversary.on_messages(text) or (adversary.on_gradient(text) and not is_fault(text))

    def steps_of(self, node: int) -> float:
        """The number of steps in which the node does the work of an honest one."""
        text, steps = self.attack_of(node), self.experiment.steps
        if is_fault(text) and text.startswith("crash"):
            return min(steps, parse(text)[1])
        return 0 if self.lies(node) else steps

    def sees(self, kind: Kind) -> tuple[int, ...]:
        """The Byzantine nodes that get a copy of every honest vector of this kind."""
        if kind in (Kind.GRADIENT, Kind.AGREEMENT) or not self.servers:
            seeing = self.byzantine_workers
        else:
            seeing = self.byzantine_servers
        return seeing if seeing and self.lies(seeing[0]) else ()

    def tell(
        self, node: int, kind: Kind, step: int, vector: torch.Tensor, to: tuple[int, ...]
    ) -> Part:
        """Sends an honest node's vector to the nodes `to`, and a copy to the adversaries."""
        yield Publish(kind, step, vector, tuple(other for other in to if other != node))
        if seeing := self.sees(kind):
            yield Publish(kind.seen, step, vector, seeing)

    def gradient(self, momentum: Momentum, model: torch.Tensor, step: int) -> Part:
        """The vector that an honest worker sends: its gradient, with momentum if that is set."""
        found = yield Gradient(model, step)
        return momentum.add(found)


class System(ABC):
    """A way to train with several nodes, as set up for one experiment."""

    has_servers = False

    def __init__(self, e: Experiment, module_at: ModuleAt | None) -> None:
        self.e, self.nodes = e, Nodes(e, e.servers if self.has_servers else 0, module_at)

    @abstractmethod
    def check(self) -> None:
        """Raises ValueError, with the bound and the numbers, for what the system cannot do."""

    @abstractmethod
    def node(self, number: int, start: torch.Tensor) -> Role:
        """The behaviour of node `number`. All nodes start from the same model, `start` [d]."""

    def decisions_on(self, worker: int) -> float:
        """How often a run can count the worker as left out. An all-reduce counts once per step."""
        return sum(map(self.nodes.steps_of, self.nodes.servers or (0,)))

    def notes(self) -> list[str]:
        """Facts that a reader of the result should know."""
        return []
