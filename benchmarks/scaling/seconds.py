# SPDX-License-Identifier: MIT
"""Models the time of one call on a cluster as a sequence of hops.

A hop takes its latency plus its bytes divided by the link's bandwidth. README.md
gives the source of each number.
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.scaling.kernels import DEVICES, Device, byzantine, selecting, streaming
from benchmarks.scaling.traffic import (
    ALGORITHMS,
    BY_NODE,
    CHUNK,
    ELEMENT,
    MOST_GATHERED,
    SUMMARY,
    Hop,
    Job,
    nccl_ring_sum,
)

US = 1e-6
GB = 1e9


@dataclass(frozen=True)
class Cluster:
    """A cluster of H100 or H200 nodes with NVSwitch."""

    name: str
    gpus: int  # GPUs per node
    cards: int  # NICs per node
    card: float  # bytes per second of one NIC, in each direction
    message: float = 0.06e-3  # CPU seconds for a small message between hosts
    planned: bool = True
    device: Device = DEVICES["H100"]

    def kernel(self, step: str, job: Job, vectors: int = 1) -> float:
        """The seconds of a kernel on so many vectors of the job's size."""
        return streaming(self.device, step, vectors, job.bytes, job.dtype)

    def copying(self, size: float) -> float:
        return 2 * size / self.device.memory

    def job(self, n: int, d: float, *, ends: bool = True) -> Job:
        return Job(n, ELEMENT * d, self.gpus, planned=self.planned, ends=ends)


@dataclass(frozen=True)
class Duration:
    """Seconds by cause. Where causes overlap, the later field holds only the time that it adds."""

    bytes: float = 0  # data transfer
    latency: float = 0  # the fixed costs of messages and kernels
    computing: float = 0  # distances and the result, on the device

    @property
    def total(self) -> float:
        return self.bytes + self.latency + self.computing

    def __add__(self, other: Duration) -> Duration:
        return Duration(
            self.bytes + other.bytes,
            self.latency + other.latency,
            self.computing + other.computing,
        )


CLUSTERS: tuple[Cluster, ...] = (
    Cluster("InfiniBand", 8, 8, 47 * GB),
    Cluster("Ethernet", 8, 1, 5 * GB),
)

# Bytes per second that a GPU sends to the other GPUs of its node, while it receives as many.
NCCL_PEERS = 369 * GB
KERNEL_PEERS = 320 * 2**30
# The busbw of NCCL's default sum, which reduces in the switches, on one node and on two.
SWITCH_SUM, TWO_NODES_SUM = 480 * GB, 470 * GB

# NCCL's own estimates for its sums: microseconds for the start, for a step within a node and for a
# step between nodes; then the share of the bandwidth that a protocol reaches on one node and on
# several.
Protocol = tuple[float, float, float, float, float]
RING: tuple[Protocol, ...] = (
    (6.6, 0.6, 2.7, 0.38, 0.095), (14, 1.9, 4, 0.92, 0.92), (8.4, 3.4, 14, 1, 1),
)  # fmt: skip
TREE: tuple[Protocol, ...] = (
    (6.8, 0.6, 5, 0.26, 0.095), (14, 1.25, 8.5, 0.72, 0.86), (8.4, 4, 14, 0.92, 0.92),
)  # fmt: skip
SWITCH_START, SWITCH_STEP = 25, 20.9

ROUND = 180 * US  # the latency of a small message between hosts
# The costs of an NCCL group: host work, launch, latency within and between nodes, and each message.
GROUP, START, NEAR, FAR, POST = 45 * US, 8.4 * US, 3.4 * US, 14 * US, 1 * US
KERNEL = 7.8 * US  # a kernel launch with a barrier among the ranks
# Any other kernel or copy: the time that the host takes to launch it, and its least time on the
# device. A stream that waits for another loses as much.
LAUNCH, GAP = 3 * US, 2 * US
EVENT = 1 * US  # the host's time to record an event, or to make a stream wait for it
WAIT = 20 * US  # what the host loses when it waits for the device
# The fused ring measures the last chunks of its blocks, so many bytes, after its links fall idle.
LAST_CHUNKS, LAST_DISTANCES = 4 << 20, 30 * US

COUNTED = Path(__file__).parents[2] / "tests" / "counted_launches.json"
LAUNCHES = {row["path"]: row for row in json.loads(COUNTED.read_text())}
"""What planned calls of one to three buckets launch among three voters on the emulator.

They are all-reduces that check their results, as those of a model do.
"""
LAUNCHES["fused sharded, in place"] = LAUNCHES["fused sharded"] | {
    "copies": [count - 2 * (i + 1) for i, count in enumerate(LAUNCHES["fused sharded"]["copies"])]
}

RESULT_KERNELS = 3  # kernels/result_check.cu adds so many to a completion check.
SHARD_KERNELS = 2  # A ring measures each shard with so many.
MOST_WIDENED = 16  # kRegisterRows in kernels/distances/strips.hpp
HEAD_PARTS = 8  # kHeadParts in csrc/collective/algorithms/ring_sum.cpp


def through_card(cluster: Cluster, hop: Hop) -> float:
    """Returns the bytes that the busiest NIC of a node sends.

    Ranks share their node's NICs. NCCL runs one ring per NIC.
    """
    if not hop.far:
        return 0
    senders = cluster.gpus if hop.to in ("all", "neighbour on the rail") else 1
    return hop.far * hop.bytes * senders / cluster.cards


def moving(cluster: Cluster, hop: Hop, peers: float = NCCL_PEERS) -> float:
    """Returns the transfer time without latency, at `peers` bytes per second within a node."""
    inside = (hop.near if hop.to == "all" else hop.near + hop.far) * hop.bytes / peers
    return max(inside, through_card(cluster, hop) / cluster.card) if hop.far else inside


def nccl_ring(cluster: Cluster, job: Job, passes: int = 2) -> float:
    """Seconds of NCCL's sum with NCCL_ALGO=Ring, or with one pass those of its all-gather."""
    (hop,) = nccl_ring_sum(replace(job, scatters=False))
    between = passes * (job.nodes - 1)
    inside = passes * (job.n - 1) - between
    return min(
        US * (start + inside * max(near, hop.far > 0) + between * far)
        + passes / 2 * moving(cluster, hop) / shares[hop.far > 0]
        for start, near, far, *shares in RING
    )


def nccl_default(cluster: Cluster, job: Job) -> float:
    """Seconds of NCCL's default sum: the fastest of ring, tree and in-switch reduction.

    The reduce-scatter of FSDP2 averages, for which NCCL uses its ring.
    """
    if job.scatters:
        return nccl_ring(cluster, job, passes=1)
    (hop,) = nccl_ring_sum(job)
    levels = math.log2(job.nodes)
    wire = moving(cluster, hop)
    trees = [
        US * (start + 2 * (job.near * near + levels * far)) + wire / shares[hop.far > 0]
        for start, near, far, *shares in TREE
    ]
    if job.nodes <= 2:
        wire = max(wire / 2, hop.total / TWO_NODES_SUM) if hop.far else hop.total / SWITCH_SUM
    in_switch = US * (SWITCH_START + 2 * levels * SWITCH_STEP) + wire
    return min(nccl_ring(cluster, job), in_switch, *trees)


def over_nccl(cluster: Cluster, job: Job, hop: Hop) -> Duration:
    """Models a hop that the host launches. The host posts messages while others are in flight."""
    if hop.what in ("headers", "echoes"):
        return Duration(latency=ROUND + hop.messages * cluster.message)
    if not hop.messages:
        return Duration()
    way = FAR if hop.far else NEAR
    wire = moving(cluster, hop)
    if job.planned:  # host_seconds() has the host's work.
        return Duration(wire, hop.groups * (START + way))
    return Duration(wire, GROUP + START + way + max(0, hop.messages * POST - wire))


def widening(cluster: Cluster, job: Job) -> float:
    """The seconds that convert all n vectors to float32, if they are narrow."""
    return job.n * (job.sent + job.bytes) / cluster.device.memory if job.narrow else 0


def widens_to_measure(job: Job) -> bool:
    return job.narrow and job.distances and job.n <= MOST_WIDENED


def widens_to_combine(job: Job) -> bool:
    return job.narrow and job.rule in ("median", "bulyan")


def as_sent(job: Job) -> Job:
    """Returns the job of a kernel that reads narrow vectors as they are."""
    return replace(job, bytes=job.sent, dtype="bfloat16", narrow=False) if job.narrow else job


def measuring(cluster: Cluster, job: Job) -> float:
    """The seconds for the distances between all n vectors. A shard takes an n-th of them."""
    if widens_to_measure(job):
        return widening(cluster, job) + cluster.kernel("distances", job, job.n)
    return cluster.kernel("distances", as_sent(job), job.n) if job.distances else 0


def combining(cluster: Cluster, job: Job) -> float:
    """The same for the result, which needs only the selected vectors."""
    if job.rule in ("median", "bulyan"):
        return widening(cluster, job) + cluster.kernel(f"columns/{job.rule}", job, job.n)
    wider = (job.bytes - job.sent) / cluster.device.memory  # The result is not narrow.
    if job.rule == "krum":
        return cluster.copying(job.sent) + wider
    selected = job.n - byzantine(job.n) * (job.rule == "mda")
    return cluster.kernel("weighted_sum", as_sent(job), selected) + wider


def deciding(algorithm: str, job: Job) -> float:
    """clipped_mean decides for each bucket, and the other rules once in an exchange."""
    if job.rule == "clipped_mean":
        kernel = "decide_bucket" if algorithm.startswith("sketched") else "select"
        return selecting(f"{kernel}/{job.rule}", job.n)
    return selecting(f"select/{job.rule}", job.n) if job.distances and job.ends else 0


def sketching(cluster: Cluster, job: Job) -> float:
    """The seconds for a rank's own sketch, and for the distances between all sketches."""
    sketches = replace(job, bytes=SUMMARY, dtype="float32")
    return cluster.kernel("sketch", job) + measuring(cluster, sketches)


def weighing_in_node(cluster: Cluster, job: Job) -> float:
    """The rank reads its vector for the norm, and weights it for the node's mean."""
    return job.bytes / cluster.device.memory + cluster.kernel("weight_pass", job)


def split_collective(cluster: Cluster, job: Job, hop: Hop) -> Duration:
    """Models NCCL's ring among the ranks that the hop addresses. A node's rails share its NICs."""
    n = (hop.near + hop.far) // hop.passes + 1
    rails = job.near + 1 if not hop.near else 1
    among = Job(n, n * hop.bytes * rails, hop.near + 1)
    latency = nccl_ring(cluster, replace(among, bytes=0), hop.passes)
    wire = nccl_ring(cluster, among, hop.passes) - latency
    return Duration(wire, latency + (0 if job.planned else GROUP))


def weighted_nccl_sum(cluster: Cluster, job: Job) -> Duration:
    """NCCL's own sum, after one read and one write of the vector for this rank's weight.

    A long vector is summed in two calls, and its tail is weighted while its head is summed. A
    reduce-scatter applies the weight itself, if the rule decides for each bucket.
    """
    is_long = job.bytes >= HEAD_PARTS * CHUNK and not job.scatters
    head = job.bytes / HEAD_PARTS if is_long else job.bytes
    parts = [head, job.bytes - head] if is_long else [head]
    sums = [nccl_default(cluster, replace(job, bytes=part)) for part in parts]
    latency = len(parts) * nccl_default(cluster, replace(job, bytes=0))
    weigh = cluster.kernel("weight_pass", job)
    if is_long:
        weigh = max(weigh / HEAD_PARTS, weigh - sums[0])
    if job.scatters and job.rule == "clipped_mean":
        weigh = 0
    return Duration(sum(sums) - latency, latency + (0 if job.planned else GROUP), weigh)


def nccl_collective(cluster: Cluster, job: Job, hop: Hop) -> Duration:
    if hop.what == "sum":
        return weighted_nccl_sum(cluster, job)
    if hop.what == "plans":
        table = job.n * hop.bytes
        return Duration(latency=nccl_default(cluster, replace(job, bytes=table, scatters=False)))
    latency = nccl_ring(cluster, replace(job, bytes=0), passes=1)
    if hop.what == "vectors":  # A ring first copies its own row into the table of all rows.
        wire = nccl_ring(cluster, replace(job, bytes=job.n * hop.bytes), passes=1) - latency
        latency = hop.segments * latency + (0 if job.planned else GROUP)
        return Duration(hop.segments * wire, latency, cluster.copying(job.sent))
    # The result of the all-gather is copied once, to remove its padding.
    pieces = max(1, math.ceil(job.bytes / MOST_GATHERED))
    wire = nccl_ring(cluster, replace(job, bytes=job.bytes / pieces), passes=1) - latency
    copies = job.n * GAP if pieces > 1 else 0  # A piece has a copy for each shard.
    return Duration(pieces * wire, pieces * (latency + copies), cluster.copying(job.bytes))


def checks_result(algorithm: str, job: Job) -> bool:
    return not job.scatters or algorithm.startswith("sketched")


def reading_result(cluster: Cluster, algorithm: str, job: Job) -> float:
    """The check digests all of an all-reduce's result, and sketches a rank's share of a sum.

    A rank that is part of a voter also sketches its own vector.
    """
    took = 0 if job.scatters else cluster.kernel("result_digest", job)
    if algorithm.startswith("sketched"):
        took += cluster.kernel("result_sketch", job) / job.n
        took += cluster.kernel("sketch", job) * (algorithm.endswith(BY_NODE) and job.near > 0)
    return took


def measuring_after_ring(cluster: Cluster, job: Job) -> float:
    """A segment is measured beside the next all-gather, unless it is an exchange's last."""
    (hop,) = (hop for hop in ALGORITHMS["ring"](job) if hop.what == "vectors")
    gathers = nccl_collective(cluster, job, hop)
    measure = measuring(cluster, job) + job.distances * job.n * SHARD_KERNELS * GAP
    hidden = min(measure, gathers.bytes + gathers.latency)
    return measure - hidden * (1 - job.ends / hop.segments)


def counted(algorithm: str, job: Job, *kinds: str) -> int:
    """Returns the count for a whole call, or what one more bucket adds to it."""
    row = LAUNCHES[algorithm if job.near else algorithm.removesuffix(BY_NODE)]
    count: int = sum(row[kind][0] if job.ends else row[kind][2] - row[kind][1] for kind in kinds)
    if job.ends and not checks_result(algorithm, job):
        is_fused = algorithm.startswith("fused")  # It then needs no completion check either.
        count -= (RESULT_KERNELS + is_fused) * ("kernels" in kinds)
    # That reduce-scatter needs no kernel for the weight.
    return count - (job.scatters and algorithm == "sketched" and "kernels" in kinds)


def checks_completion(algorithm: str, job: Job) -> bool:
    return job.ends and (checks_result(algorithm, job) or not algorithm.startswith("fused"))


def nccl_groups(algorithm: str, job: Job) -> int:
    hops = [] if algorithm.startswith("fused") else ALGORITHMS[algorithm](job)
    return sum(hop.groups for hop in hops) + checks_completion(algorithm, job)


def host_seconds(algorithm: str, job: Job) -> float:
    """The time that the calling thread takes to launch a planned call."""
    hops = [] if algorithm.startswith("fused") else ALGORITHMS[algorithm](job)
    posts = sum(hop.messages for hop in hops if hop.to == "all" and not hop.passes)
    return (
        counted(algorithm, job, "kernels", "copies") * LAUNCH
        + counted(algorithm, job, "events") * EVENT
        + nccl_groups(algorithm, job) * GROUP
        + posts * POST
    )


def duration(cluster: Cluster, algorithm: str, job: Job) -> Duration:
    """A planned call waits for nothing, so the host launches it while the device runs the last."""
    took = device_duration(cluster, algorithm, job)
    behind = host_seconds(algorithm, job) - took.total if job.planned else 0
    return took + Duration(latency=max(0, behind))


def device_duration(cluster: Cluster, algorithm: str, job: Job) -> Duration:
    hops = ALGORITHMS[algorithm](job)
    fused = algorithm.startswith("fused")
    # Before a ring, the plan check is a kernel with a barrier too.
    barriers = fused + (algorithm == "fused ring" and job.planned)
    # Each NCCL group waits for the stream of the kernels, which then waits for it.
    gaps = counted(algorithm, job, "kernels", "copies") - barriers + 2 * nccl_groups(algorithm, job)
    moved = Duration(latency=barriers * KERNEL + gaps * GAP)
    moved += Duration(computing=reading_result(cluster, algorithm, job))
    if checks_completion(algorithm, job):
        moved += Duration(latency=nccl_default(cluster, replace(job, bytes=0, scatters=False)))
    for hop in hops:
        if hop.passes:
            moved += split_collective(cluster, job, hop)
        elif hop.to == "neighbour, by NCCL":
            moved += nccl_collective(cluster, job, hop)
        elif fused and hop.what not in ("headers", "echoes"):
            moved += Duration(moving(cluster, hop, KERNEL_PEERS))
        else:
            moved += over_nccl(cluster, job, hop)
    by_node = algorithm.endswith(BY_NODE) and job.near > 0
    if by_node:
        moved += Duration(computing=weighing_in_node(cluster, job))
        job = job.of_rail()
    moved += Duration(latency=deciding(algorithm, job))
    measure, combine = measuring(cluster, job), combining(cluster, job)
    if algorithm.startswith("sketched"):
        added = sketching(cluster, job) + by_node * cluster.kernel("weight_pass", job)
    elif algorithm == "ring":
        added = measuring_after_ring(cluster, job) + combine / job.result_parts
    elif algorithm == "fused ring":
        last = job.distances * LAST_DISTANCES * min(1, job.bytes / LAST_CHUNKS)
        added = max(0, measure - moved.bytes) + last + combine
    else:  # A fused kernel computes while the columns arrive and leave.
        added = max(0, (measure + combine) / job.n - fused * moved.bytes)
    if algorithm == "fused sharded":  # The vector is copied to peer-accessible memory and back.
        added += cluster.copying(job.bytes + job.bytes / job.result_parts)
    return moved + Duration(computing=added)


def seconds(cluster: Cluster, algorithm: str, job: Job) -> float:
    return duration(cluster, algorithm, job).total
