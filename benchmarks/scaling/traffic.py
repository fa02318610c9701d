# SPDX-License-Identifier: MIT
"""Messages and bytes that one rank sends for an all-reduce, as docs/internals/collectives.md has
them. tests/cpp/message_count_test.cpp counts those of `sharded` and `ring`.

Ranks fill their nodes in order, `gpus` to a node, and all shards are equal.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

HEADER = 512
ELEMENT = 4  # bytes: float32
FLOAT64 = 8
CHUNK = 32 << 20
"""Most bytes of a message between devices (chunk_bytes), and least of a ring's segment."""


@dataclass(frozen=True)
class Job:
    """One vector for each of `n` ranks."""

    n: int
    bytes: float  # of a vector
    gpus: int  # ranks of a node
    distances: bool = True  # whether the rule needs them; else it has columns

    @property
    def nodes(self) -> int:
        return math.ceil(self.n / self.gpus)

    @property
    def near(self) -> int:
        """Other ranks of the same node."""
        return min(self.n, self.gpus) - 1

    @property
    def far(self) -> int:
        return self.n - 1 - self.near

    @property
    def sums(self) -> int:
        """Bytes that every rank tells every other about its shard: pair sums, or a count."""
        return FLOAT64 * (self.n * (self.n - 1) // 2 if self.distances else 1)

    def of_rail(self) -> Job:
        """Among the ranks i of all nodes, if rank i has part i of its node's sum."""
        return Job(self.nodes, self.bytes / (self.near + 1), 1, self.distances)


@dataclass(frozen=True)
class Hop:
    """The messages that a rank sends before the next hop can begin."""

    what: str
    near: int  # parcels to ranks of its node
    far: int  # parcels to other nodes
    bytes: float  # of a parcel
    to: Literal["all", "neighbour", "neighbour, by NCCL"] = "all"

    @property
    def messages(self) -> int:
        return (self.near + self.far) * max(1, math.ceil(self.bytes / CHUNK))

    @property
    def total(self) -> float:
        return (self.near + self.far) * self.bytes


def agree(job: Job) -> list[Hop]:
    return [Hop("headers", job.near, job.far, HEADER), Hop("echoes", job.near, job.far, job.n)]


def shards(job: Job) -> list[Hop]:
    """To and from the owners of shards."""
    shard = job.bytes / job.n
    return [
        Hop("vectors", job.near, job.far, shard),
        Hop("sums", job.near, job.far, job.sums),
        Hop("results", job.near, job.far, shard),
    ]


def around(job: Job, parcels: int) -> tuple[int, int]:
    """Near and far parcels of the last rank of a node, which alone sends to another one."""
    return (0, parcels) if job.far else (parcels, 0)


def sharded(job: Job) -> list[Hop]:
    return [*agree(job), *shards(job)]


def ring(job: Job) -> list[Hop]:
    together = min(job.n, math.ceil(CHUNK / max(1, job.bytes / job.n)))  # shards of a segment
    segments = math.ceil(job.n / together)
    parcels = around(job, (job.n - 1) * segments)
    return [
        *agree(job),
        Hop("vectors", *parcels, job.bytes / segments, "neighbour"),
        *agree(job),
    ]


def with_all_gather(job: Job) -> list[Hop]:
    """`sharded`, but NCCL's all-gather brings the results together. Not built."""
    results = Hop("results", *around(job, job.n - 1), job.bytes / job.n, "neighbour, by NCCL")
    return [*sharded(job)[:-1], results]


def two_hop(job: Job) -> list[Hop]:
    """As `sharded`, but rank i of a node speaks only to its own node and to the ranks i of others,
    its rail. Not built."""
    rail, shard = job.nodes - 1, job.bytes / job.n
    return [
        *agree(job),
        Hop("vectors, in the node", job.near, 0, job.nodes * shard),
        Hop("vectors, along the rail", 0, rail, (job.near + 1) * shard),
        Hop("sums, along the rail", 0, rail, job.sums),
        Hop("sums, in the node", job.near, 0, job.nodes * job.sums),
        Hop("results, along the rail", 0, rail, shard),
        Hop("results, in the node", job.near, 0, job.nodes * shard),
    ]


def fused_sharded(job: Job) -> list[Hop]:
    """One node alone."""
    return [*agree(job), *shards(job)]


def fused_ring(job: Job) -> list[Hop]:
    """One node alone."""
    return [*agree(job), Hop("vectors", job.n - 1, 0, job.bytes, "neighbour")]


def one_vector_a_node(job: Job) -> list[Hop]:
    """A plain sum inside each node, and `sharded` along each rail, over its part of the vector."""
    rail = job.of_rail()
    return [
        Hop("sum, in the node", job.near, 0, rail.bytes),
        *sharded(rail),
        Hop("results, in the node", job.near, 0, rail.bytes),
    ]


def nccl_ring_sum(job: Job) -> list[Hop]:
    """The baseline for all the others."""
    parcels = around(job, 2 * (job.n - 1))
    return [Hop("sum", *parcels, job.bytes / job.n, "neighbour, by NCCL")]


ALGORITHMS: dict[str, Callable[[Job], list[Hop]]] = {
    "ring": ring,
    "sharded": sharded,
    "fused ring": fused_ring,
    "fused sharded": fused_sharded,
    "fused sharded, kernel alone": shards,
    "two-hop": two_hop,
    "sharded, all-gather": with_all_gather,
    "one vector a node": one_vector_a_node,
}
