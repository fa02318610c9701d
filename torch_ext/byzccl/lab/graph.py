# SPDX-License-Identifier: MIT
"""The graphs of gossip, and how fast they mix the nodes' models."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import combinations

import numpy as np
from numpy.typing import NDArray

from byzccl._base.user_input import user_path
from byzccl.lab.edge_list import read_edges
from byzccl.lab.named import form

FORMS = {
    "complete": (), "ring": (), "torus": (), "random": ("degree", "seed"), "two_cliques": (),
    "dumbbell": (),
}  # fmt: skip
"""The parameters of each graph. A graph may also be file:PATH, with two node numbers per line."""


@dataclass(frozen=True)
class Graph:
    """An undirected graph without self-loops. Each node's neighbours are in ascending order."""

    text: str
    neighbours: tuple[tuple[int, ...], ...]

    @property
    def size(self) -> int:
        return len(self.neighbours)

    def weights(self) -> NDArray[np.float64]:
        """Metropolis weights [n, n]: w_ij = 1 / (1 + max(degree_i, degree_j)); rows add up to 1."""
        degree = [len(others) for others in self.neighbours]
        w = np.zeros((self.size, self.size))
        for node, others in enumerate(self.neighbours):
            for other in others:
                w[node, other] = 1 / (1 + max(degree[node], degree[other]))
            w[node, node] = 1 - w[node].sum()
        return w

    def spectral_gap(self) -> float:
        """1 - the second largest absolute eigenvalue of the weights: 1 mixes at once, 0 never."""
        if self.size == 1:
            return 1.0
        values = np.sort(np.abs(np.linalg.eigvalsh(self.weights())))
        return max(0.0, float(1 - values[-2]))

    def is_connected(self, without: tuple[int, ...] = ()) -> bool:
        """Whether node 0 reaches all nodes that are not in `without`, and needs none of those."""
        reached, open_nodes = {0, *without}, [0]
        while open_nodes:
            for other in self.neighbours[open_nodes.pop()]:
                if other not in reached:
                    reached.add(other)
                    open_nodes.append(other)
        return len(reached) == self.size


def parse(text: str, n: int) -> Graph:
    """The graph of n nodes that `text` names. Raises ValueError."""
    name, numbers = ("file", {}) if text.startswith("file:") else form(text, "graph", FORMS)
    try:
        if name == "file":
            edges = read_edges(user_path(text[5:]), n)
        elif name == "random":
            if not all(number.is_integer() for number in numbers.values()):
                raise ValueError("degree and seed must be integers")
            edges = _random_regular(n, int(numbers["degree"]), int(numbers["seed"]))
        else:
            edges = _MAKERS[name](n)
    except (OSError, ValueError) as error:
        raise ValueError(f'graph "{text}": {error}') from None
    graph = Graph(text, _neighbours(edges, n))
    if not graph.is_connected():
        raise ValueError(f'graph "{text}" of {n} nodes is not connected')
    return graph


Edges = list[tuple[int, int]]


def _complete(n: int) -> Edges:
    return list(combinations(range(n), 2))


def _ring(n: int) -> Edges:
    return [(node, (node + 1) % n) for node in range(n)]


def _torus(n: int) -> Edges:
    """A grid whose rows and columns wrap around, as close to square as n allows."""
    height = next(h for h in range(int(n**0.5), 0, -1) if n % h == 0)
    if height < 3:
        raise ValueError(f"a torus needs n = a * b with a, b >= 3, got n = {n}")
    width = n // height
    right = [(node, node // width * width + (node + 1) % width) for node in range(n)]
    down = [(node, (node + width) % n) for node in range(n)]
    return right + down


def _halves(n: int) -> Edges:
    """Two cliques without an edge between them."""
    return [*combinations(range(n // 2), 2), *combinations(range(n // 2, n), 2)]


def _two_cliques(n: int) -> Edges:
    """Two cliques, with an edge from each node of the first to its counterpart in the second."""
    return _halves(n) + [(node, n // 2 + node) for node in range(n // 2)]


def _dumbbell(n: int) -> Edges:
    """Two cliques joined by one edge."""
    if n < 2:
        raise ValueError(f"a dumbbell needs n >= 2, got {n}")
    return [*_halves(n), (n // 2 - 1, n // 2)]


_MAKERS = {
    "complete": _complete, "ring": _ring, "torus": _torus, "two_cliques": _two_cliques,
    "dumbbell": _dumbbell,
}  # fmt: skip


def _random_regular(n: int, degree: int, seed: int) -> Edges:
    """A random connected regular graph, made by pairing `degree` stubs per node.

    Steger and Wormald, 1999: pairs are drawn one by one among those that are still allowed.
    """
    if not 0 < degree < n or n * degree % 2:
        raise ValueError(
            f"random needs 0 < degree < n and n * degree even, got n = {n}, degree = {degree}"
        )
    if degree == 1 and n > 2:
        raise ValueError(f"random needs degree >= 2 to connect more than 2 nodes, got n = {n}")
    if seed < 0:
        raise ValueError(f"random needs seed >= 0, got {seed}")
    random = np.random.default_rng(seed)
    # Few pairings are valid, so draw the complement. A graph this dense is always connected.
    if 3 * degree > 2 * n:
        return sorted(set(_complete(n)) - _pairing(n, n - 1 - degree, random))
    while True:
        found = sorted(_pairing(n, degree, random))
        if Graph("", _neighbours(found, n)).is_connected():
            return found


def _pairing(n: int, degree: int, random: np.random.Generator) -> set[tuple[int, int]]:
    while True:
        edges: set[tuple[int, int]] = set()
        stubs = [node for node in range(n) for _ in range(degree)]
        while stubs:
            random.shuffle(stubs)
            left = []
            for a, b in zip(stubs[::2], stubs[1::2], strict=True):
                edge = (min(a, b), max(a, b))
                if a == b or edge in edges:
                    left += [a, b]
                else:
                    edges.add(edge)
            if len(left) == len(stubs):
                break  # no valid pair was found, so start again
            stubs = left
        if not stubs:
            return edges


def _neighbours(edges: Edges, n: int) -> tuple[tuple[int, ...], ...]:
    found: list[set[int]] = [set() for _ in range(n)]
    for a, b in edges:
        if a != b:
            found[a].add(b)
            found[b].add(a)
    return tuple(tuple(sorted(others)) for others in found)
