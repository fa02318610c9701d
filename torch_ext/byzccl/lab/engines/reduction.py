# SPDX-License-Identifier: MIT
"""Simulates an all-reduce: the vectors that each node receives, and its result."""

from __future__ import annotations

import torch

from byzccl.lab.adversary import on_messages, scale_of
from byzccl.lab.experiment import ALL_REDUCES, Experiment
from byzccl.lab.systems.aggregator import Aggregator
from byzccl.lab.systems.nodes import Nodes
from byzccl.lab.systems.requests import AllReduce, Heard

SKETCH_BYTES = 8192
"""The bytes that each node sends to each other node under `sketched`, before the sum."""


class Reduction:
    """The all-reduces of one run. Nodes that receive the same vectors share one aggregate."""

    def __init__(self, e: Experiment, nodes: Nodes) -> None:
        self.e, self.nodes = e, nodes
        self.waiting: dict[int, AllReduce] = {}
        self.lies = {node: self.lies_told_to(node) for node in nodes.all if e.system in ALL_REDUCES}
        self.aggregators = {
            lies: Aggregator(nodes, nodes.all) for lies in dict.fromkeys(self.lies.values())
        }

    def add(self, node: int, request: AllReduce) -> bool:
        """Adds a node's request. Returns whether all nodes have now made theirs."""
        self.waiting[node] = request
        return len(self.waiting) == len(self.nodes.all)

    def lacking(self) -> str:
        """Names the nodes that an unfinished all-reduce waits for; empty if there is none."""
        missing = [node for node in self.nodes.all if node not in self.waiting]
        if not self.waiting:
            return ""
        step = next(iter(self.waiting.values())).step
        return f"step {step}: the all-reduce waits for {', '.join(map(str, missing))}"

    def results(self) -> tuple[dict[int, torch.Tensor | None], tuple[int, ...]]:
        """Each node's result (None if it failed closed), and the nodes that node 0 excluded."""
        wanted, self.waiting = self.waiting, {}
        nodes = tuple(sorted(wanted))
        rows = torch.stack([wanted[node].vector for node in nodes])
        step = wanted[nodes[0]].step
        models = {self.lies[node]: wanted[node].model for node in nodes}
        done = {
            lies: aggregator.combine(Heard(nodes, self.altered(rows, lies)), step, models[lies])
            for lies, aggregator in self.aggregators.items()
        }
        return {node: done[self.lies[node]][0] for node in nodes}, done[self.lies[0]][1]

    def lies_told_to(self, node: int) -> tuple[int, ...]:
        """How often each node's vector is altered before it reaches `node` in the ring.

        Under `equivocate`, a Byzantine node alters its own vector for all other nodes. Under
        `tamper`, it alters every vector that it relays; a vector passes through all nodes between
        its origin and `node`.
        """
        if not on_messages(self.e.attack):
            return ()
        n, liars = len(self.nodes.all), self.nodes.byzantine_workers
        if self.e.attack.startswith("equivocate"):
            return tuple(int(origin in liars and origin != node) for origin in range(n))
        ways = ([(origin + k) % n for k in range(1, (node - origin) % n)] for origin in range(n))
        return tuple(sum(relay in liars for relay in way) for way in ways)

    def altered(self, rows: torch.Tensor, lies: tuple[int, ...]) -> torch.Tensor:
        """The vectors [n, d] after the lies, each of which multiplies a vector by -scale."""
        seen = rows.clone() if lies else rows
        for origin, count in enumerate(lies):
            for _ in range(count):
                seen[origin] *= -scale_of(self.e.attack)
        return seen

    def bytes_of_node(self, vector_bytes: int) -> int:
        """The bytes that a node sends, without headers, as in csrc/collective/algorithms/."""
        n = len(self.nodes.all)
        if self.e.system == "ring":
            return (n - 1) * vector_bytes
        sketches = (n - 1) * SKETCH_BYTES if self.e.system == "sketched" else 0
        return 2 * (n - 1) * vector_bytes // n + sketches
