# SPDX-License-Identifier: MIT
"""Simulates an all-reduce: the vectors that each node receives, and its result."""

from __future__ import annotations

import re

import torch

from byzccl.lab.adversary import on_messages
from byzccl.lab.experiment import Experiment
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
        results: dict[int, torch.Tensor | None] = {}
        left_out: tuple[int, ...] = ()
        done: list[tuple[torch.Tensor, torch.Tensor | None, torch.Tensor | None]] = []
        for node in nodes:
            seen = self.seen_by(node, rows)
            previous = wanted[node].previous
            for other, before, result in done:
                if _same(other, seen) and _same(before, previous):
                    results[node] = result
                    break
            else:
                aggregator = Aggregator(self.e.rule_text)
                aggregator.previous = previous
                results[node], without = aggregator.combine(Heard(nodes, seen), step)
                done.append((seen, previous, results[node]))
                if node == 0:
                    left_out = without
        return results, left_out

    def seen_by(self, node: int, rows: torch.Tensor) -> torch.Tensor:
        """The vectors [n, d] as they reach `node` in the ring.

        Under `equivocate`, all other nodes receive a Byzantine node's vector multiplied by -scale.
        Under `tamper`, a Byzantine node multiplies every vector that it relays by -scale; a vector
        passes through all nodes between its origin and `node`.
        """
        if not on_messages(self.e.attack):
            return rows
        n, factor = len(rows), -scale_of(self.e.attack)
        liars = self.nodes.byzantine_workers
        seen = rows.clone()
        for origin in range(n):
            if self.e.attack.startswith("equivocate"):
                lies = int(origin in liars and origin != node)
            else:
                way = [(origin + k) % n for k in range(1, (node - origin) % n)]
                lies = sum(relay in liars for relay in way)
            for _ in range(lies):
                seen[origin] *= factor
        return seen

    def bytes_of_node(self, vector_bytes: int) -> int:
        """The bytes that a node sends, without headers, as in docs/internals/collectives.md."""
        n = len(self.nodes.all)
        if self.e.system == "ring":
            return (n - 1) * vector_bytes
        sketches = (n - 1) * SKETCH_BYTES if self.e.system == "sketched" else 0
        return 2 * (n - 1) * vector_bytes // n + sketches


def _same(a: torch.Tensor | None, b: torch.Tensor | None) -> bool:
    if a is None or b is None:
        return a is b
    return a is b or torch.equal(a, b)


def scale_of(attack: str) -> float:
    """`scale` of an attack on messages; 1 unless given."""
    match = re.search(r"scale\s*=\s*([^,)\s]+)", attack)
    return float(match[1]) if match else 1.0
