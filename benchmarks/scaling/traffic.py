# SPDX-License-Identifier: MIT
"""Counts the messages and bytes that one rank sends in an all-reduce or a reduce-scatter.

The counts follow csrc/collective/algorithms/, and tests/cpp/collective/message_count_test.cpp
checks them on the real collectives. tests/cuda/planned_test.cpp counts the launches of planned
calls. Ranks fill nodes in order, `gpus` per node, and all shards have the same size.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Literal

HEADER = 512
ELEMENT = 4  # bytes: float32
FLOAT64 = 8
SUMMARY = (2048 + 16) * ELEMENT
"""Bytes of a sketch with its norm (kSummaryValues)."""
CACHE_LINE = 64
"""Bytes of the plan check behind a summary, with its padding."""
CHECK = 5 * ELEMENT
"""Bytes of the plan check alone (kCheckBytes)."""
BY_NODE = ", by node"
"""The suffix of an algorithm's name with ranks_per_voter="node"."""
CHUNK = 32 << 20
"""The largest message between devices (chunk_bytes), and the smallest ring segment, in bytes."""
MOST_GATHERED = 8 * CHUNK
"""The bytes of a result of `sharded` that one all-gather returns (kGatheredChunks)."""


@dataclass(frozen=True)
class Job:
    """One vector for each of `n` ranks."""

    n: int
    bytes: float  # the size of a vector
    gpus: int  # ranks per node
    rule: str = "clipped_mean"  # or krum, mda, bulyan or median
    planned: bool = True  # whether it is a repeated call with the option `planned`
    ends: bool = True  # whether it is a whole call, rather than a bucket amid a step
    scatters: bool = False  # whether it is a reduce-scatter whose input may be overwritten
    dtype: str = "float32"
    narrow: bool = False  # whether `sharded` or `ring` sends a float32 vector in 16 bits

    @property
    def sent(self) -> float:
        """The size of a vector in messages and receive buffers."""
        return self.bytes / 2 if self.narrow else self.bytes

    @property
    def distances(self) -> bool:
        """Whether the rule is distance-based rather than coordinate-wise."""
        return self.rule != "median"

    @property
    def result_parts(self) -> int:
        """A rank gets one of so many parts of the result."""
        return self.n if self.scatters else 1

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
        """Bytes that each rank sends to each other rank about its shard: pair sums or a count."""
        return FLOAT64 * (self.n * (self.n - 1) // 2 if self.distances else 1)

    def of_rail(self) -> Job:
        """Returns the job among the i-th ranks of all nodes, which hold part i of the node sums."""
        return replace(self, n=self.nodes, bytes=self.bytes / (self.near + 1), gpus=1)


@dataclass(frozen=True)
class Hop:
    """The messages that a rank sends before the next hop can begin."""

    what: str
    near: int  # transfers to ranks of the same node
    far: int  # transfers to other nodes
    bytes: float  # the size of one transfer, which is split into messages of at most CHUNK bytes
    to: Literal["all", "neighbour", "neighbour on the rail", "neighbour, by NCCL"] = "all"
    passes: int = 0  # If it is not 0, GPUs use a collective of NCCL, which passes so often around.
    segments: int = 1  # Each has a collective of its own.

    @property
    def messages(self) -> int:
        return (self.near + self.far) * max(1, math.ceil(self.bytes / CHUNK))

    @property
    def groups(self) -> int:
        """The NCCL groups that the host launches, unless a fused kernel moves the bytes."""
        if self.what in ("headers", "echoes") or not self.messages:
            return 0
        return self.segments

    @property
    def total(self) -> float:
        return (self.near + self.far) * self.bytes


def agree(job: Job) -> list[Hop]:
    if job.planned:
        return []
    return [Hop("headers", job.near, job.far, HEADER), Hop("echoes", job.near, job.far, job.n)]


def check_plans(job: Job, row: int = CHECK) -> list[Hop]:
    """NCCL sums a table with `row` bytes of each rank, which end with its plan number."""
    transfers = around(job, 2 * (job.n - 1))
    return [Hop("plans", *transfers, row, "neighbour, by NCCL")] * job.planned


def agree_on_sketches(job: Job) -> list[Hop]:
    """Without `integrity`, sketched calls send no echoes."""
    return agree(job)[:1]


def shards(job: Job) -> list[Hop]:
    """Returns the hops to and from the owners of the shards."""
    shard = job.bytes / job.n
    return [
        Hop("vectors", job.near, job.far, job.sent / job.n),
        Hop("sums", job.near, job.far, job.sums),
        *[Hop("results", job.near, job.far, shard)] * (not job.scatters),
    ]


def around(job: Job, transfers: int) -> tuple[int, int]:
    """Returns the near and far transfers of a node's last rank, whose ring link leaves the node."""
    return (0, transfers) if job.far else (transfers, 0)


def sharded(job: Job) -> list[Hop]:
    vectors, sums, *results = shards(job)
    if job.planned and results:
        results = [Hop("results", *around(job, job.n - 1), vectors.bytes, "neighbour, by NCCL")]
    return [*check_plans(job), *agree(job), vectors, sums, *results]


def shards_per_segment(job: Job) -> int:
    return min(job.n, math.ceil(CHUNK / max(1, job.bytes / job.n)))


def ring(job: Job) -> list[Hop]:
    """On GPUs, each segment is an all-gather of NCCL. Its messages are given as those of a ring."""
    segments = math.ceil(job.n / shards_per_segment(job))
    transfers = around(job, (job.n - 1) * segments)
    return [
        *check_plans(job),
        *agree(job),
        Hop("vectors", *transfers, job.sent / segments, "neighbour, by NCCL", segments=segments),
        *agree(job),
    ]


def summaries(job: Job) -> Hop:
    return Hop("summaries", job.near, job.far, SUMMARY, passes=1)


def sketched(job: Job) -> list[Hop]:
    """The sum is NCCL's own. Its messages are given as those of a ring."""
    before = check_plans(job, SUMMARY + CACHE_LINE) or [*agree_on_sketches(job), summaries(job)]
    return [*before, *nccl_ring_sum(job)]


def fused_sharded(job: Job) -> list[Hop]:
    """Returns the hops of the fused sharded kernel, which runs on one node only."""
    return [*agree(job), *shards(job)]


def fused_ring(job: Job) -> list[Hop]:
    """Returns the hops of the fused ring kernel, which runs on one node only."""
    return [*agree(job), Hop("vectors", job.n - 1, 0, job.bytes, "neighbour")]


def by_node(job: Job, headers: Callable[[Job], list[Hop]], across: list[Hop]) -> list[Hop]:
    """Wraps the hops `across` the nodes, along a rail, in the steps of ranks_per_voter="node"."""
    rail, node = job.of_rail(), Job(job.near + 1, job.bytes, job.gpus, planned=job.planned)
    inside = Hop("sum, in the node", job.near, 0, rail.bytes, passes=1)
    counts = Hop("counts", job.near, 0, job.nodes * FLOAT64, passes=1)
    report = [
        Hop("norms, in the node", job.near, 0, FLOAT64, passes=1),
        Hop("norms, along the rail", 0, rail.far, node.n * FLOAT64, passes=1),
        *([] if job.distances else [counts]),
    ]
    return [
        *check_plans(job),
        *headers(node),
        *headers(rail),
        inside,
        *across,
        replace(inside, what="results, in the node"),
        *report * job.ends,
    ]


def sharded_by_node(job: Job) -> list[Hop]:
    if not job.near:
        return sharded(job)
    rail = job.of_rail()
    vectors, sums, results = shards(rail)
    totals = [Hop("sums, in the node", job.near, 0, rail.sums, passes=1)] * job.distances
    results = replace(results, passes=int(job.planned))
    return by_node(job, agree, [vectors, sums, *totals, results])


def sketched_by_node(job: Job) -> list[Hop]:
    if not job.near:
        return sketched(job)
    rail = job.of_rail()
    totals = Hop("sums, in the node", job.near, 0, rail.sums + rail.n * FLOAT64, passes=1)
    total = Hop("sum", 0, 2 * rail.far, rail.bytes / rail.n, "neighbour on the rail", passes=2)
    return by_node(job, agree_on_sketches, [summaries(rail), totals, total])


def nccl_ring_sum(job: Job) -> list[Hop]:
    """The baseline for all the others."""
    transfers = around(job, (1 if job.scatters else 2) * (job.n - 1))
    return [Hop("sum", *transfers, job.bytes / job.n, "neighbour, by NCCL")]


ALGORITHMS: dict[str, Callable[[Job], list[Hop]]] = {
    "ring": ring,
    "sharded": sharded,
    "fused ring": fused_ring,
    "fused sharded": fused_sharded,
    "fused sharded, in place": fused_sharded,
    "sketched": sketched,
    "sharded" + BY_NODE: sharded_by_node,
    "sketched" + BY_NODE: sketched_by_node,
}
