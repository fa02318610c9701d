# SPDX-License-Identifier: MIT
"""Models the gradient reduction of a whole training step among healthy ranks, and its memory."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from benchmarks.scaling.seconds import (
    GAP,
    GROUP,
    KERNEL,
    LAUNCH,
    RESULT_KERNELS,
    ROUND,
    WAIT,
    Cluster,
    combining,
    deciding,
    device_duration,
    host_seconds,
    measuring,
    nccl_collective,
    nccl_default,
    over_nccl,
    reading_result,
    seconds,
    sketching,
    split_collective,
    weighing_in_node,
    weighted_nccl_sum,
    widening,
    widens_to_combine,
    widens_to_measure,
)
from benchmarks.scaling.traffic import (
    FLOAT64,
    SUMMARY,
    Hop,
    Job,
    check_plans,
    shards,
    shards_per_segment,
    summaries,
)

MIB = 2**20
SMALL_BLOCKS = 2 * MIB  # kSlabBytes in csrc/device/cuda/scratch_cache.cpp
SKETCHES = 4 * MIB  # the scratch of kernels/sketch.cu
RESULT_PARTS = MIB // 2  # the scratch of kernels/result_check.cu
MOST_KEPT_ROWS = 16  # kMostKeptRows in csrc/collective/algorithms/sketched.cpp
CONTROL = 8 * MIB  # the memory that peers write in a fused kernel
MOST_SHARED = 512 * MIB  # kMaxSharedBytes in csrc/collective/algorithms/fused.cpp
MOST_FUSED = 16
AUDIT_RATE = 0.05
RESULT_GROUP = 256 * MIB  # kResultGroupBytes in csrc/collective/algorithms/sharded.cpp
CHECKSUM = 16
HOST_RATE = 1e9  # bytes per second at which a host takes in, hashes and merges sums and records

# tests/cuda/nccl_rounds_test.cpp counts these against attackers. In a round, a host sends one small
# message to each peer. Without `integrity` they are read from csrc/collective/, as are all below.
ROUNDS = {"none": 5, "audited": 6}  # in an exchange
WAITS = {"none": 2, "audited": 14}  # The host synchronizes this often in an exchange.
LAUNCHES = {"none": 16, "audited": 22}  # kernels and copies for each bucket

AUDIT_ROUNDS = 11
# By node, so many more rounds run across the nodes, and inside each.
NODE_ROUNDS = {"none": (0, 4), "audited": (9, 13)}
# These kernels read as much as a rank's vector, beside those for the distances and the result. An
# audited all-reduce also projects the vector, and hashes the result.
PASSES = {"none": ("sketch",), "audited": ("sketch", "digests", "digests", "projection")}
RESULT_PASSES = ("projection", "digests")

# The history filter on sketches takes a round for the first header and one for the records, and DDP
# one for its last header. The host waits for the sums, and for two reads and a write.
SKETCHED_ROUNDS, SKETCHED_WAITS = 2, 4
SKETCHED_LAUNCHES = 14  # for each bucket, with the rule's own distances

# tests/python/gpu/test_agreements_gpu.py counts these in a step of DDP or FSDP2 without plans.
AGREEMENTS = 2
HANDOVER = 20e-6  # seconds to pass an exchange to the communicator's thread, and back


@dataclass(frozen=True)
class Step:
    """DDP reduces its buckets in one exchange, and FSDP2 each group in a call of its own."""

    name: str
    buckets: int
    bytes: float  # Each bucket has this size.
    scatters: bool
    dtype: str = "float32"
    is_widened: bool = False  # whether FSDP2 has gradients of 16 bits, and reduces in float32

    def job(self, cluster: Cluster, n: int) -> Job:
        return Job(
            n,
            self.bytes,
            cluster.gpus,
            planned=cluster.planned,
            scatters=self.scatters,
            dtype=self.dtype,
        )

    @property
    def exchanges(self) -> int:
        return self.buckets if self.scatters else 1

    @property
    def exchanged(self) -> float:
        """The bytes of one exchange."""
        return self.bytes * self.buckets / self.exchanges

    def total(self, job: Job, time: Callable[[Job], float]) -> float:
        amid = self.buckets - self.exchanges
        return self.exchanges * time(job) + amid * time(replace(job, ends=False))


DDP = Step("DDP", 40, 25e6, scatters=False)
FSDP2 = Step("FSDP2", 32, 872e6, scatters=True)


@dataclass(frozen=True)
class Cost:
    seconds: float
    memory: float  # bytes on each GPU, without NCCL's buffers


def of_nccl(cluster: Cluster, n: int, step: Step) -> float:
    return step.buckets * nccl_default(cluster, step.job(cluster, n))


def against_faults(cluster: Cluster, n: int, step: Step) -> Cost:
    # The check of the sums keeps its summary as sent and as returned, or in a small group all.
    kept = 2 * step.buckets // step.exchanges * (n if n <= MOST_KEPT_ROWS else 1)
    memory = SMALL_BLOCKS + SKETCHES + RESULT_PARTS + (n + kept) * SUMMARY
    return Cost(step.total(step.job(cluster, n), partial(seconds, cluster, "sketched")), memory)


def round_among(cluster: Cluster, ranks: int) -> float:
    return ROUND + (ranks - 1) * cluster.message


def inside_node(cluster: Cluster, job: Job, integrity: str) -> float:
    """The seconds in which a node averages one bucket, and spreads its result."""
    part = job.of_rail().bytes
    passes = weighing_in_node(cluster, job)
    if integrity == "none":
        half = split_collective(cluster, job, Hop("sum", job.near, 0, part, passes=1))
        return passes + 2 * half.total
    # Each step of the ring has a checksum and a receipt, and both ends read what they exchange.
    ring_step = over_nccl(cluster, job, Hop("sum", 1, 0, part)).total
    ring_step += 2 * (WAIT + round_among(cluster, 2) + cluster.kernel("digests", job.of_rail()))
    results = over_nccl(cluster, job, Hop("results", job.near, 0, part)).total
    return passes + job.near * ring_step + results


def record_bytes(n: int) -> int:
    """The size of one rank's record of the histories (csrc/pipeline/history_record.hpp)."""
    return FLOAT64 * (n * (n - 1) // 2 + 10 * n + 4)


def kernels_against_attackers(cluster: Cluster, job: Job, integrity: str = "audited") -> float:
    """The seconds of byzccl's own kernels for one bucket, with its share of the audits."""
    is_audited = integrity == "audited"
    reduce = (measuring(cluster, job) + combining(cluster, job)) / job.n
    passes = PASSES[integrity] + RESULT_PASSES * (is_audited and not job.scatters)
    took = (1 + is_audited * AUDIT_RATE) * reduce + sum(cluster.kernel(x, job) for x in passes)
    return took + widening(cluster, job) / job.n  # for the filter's sketch


def against_attackers(
    cluster: Cluster, n: int, step: Step, *, by_node: bool = False, integrity: str = "audited"
) -> Cost | None:
    """The filter finds the data IID, so the plain mean takes the place of the rule."""
    job = replace(step.job(cluster, n), planned=False, narrow=step.is_widened)
    if by_node and (step.scatters or job.nodes < 3 or not job.near):
        return None
    voters = job.of_rail() if by_node else job
    is_audited = integrity == "audited"
    vectors, sums, *results = shards(voters)

    def sending(hop: Hop, size: float) -> float:
        return over_nccl(cluster, voters, replace(hop, bytes=size)).total

    rounds = ROUNDS[integrity] + is_audited * AUDIT_RATE * AUDIT_ROUNDS
    once = rounds * round_among(cluster, voters.n) + WAITS[integrity] * WAIT
    once += GROUP + nccl_default(cluster, replace(job, bytes=0, scatters=False))
    # An owner sends one set of distances and norms for all buckets, and its record.
    row = sums.bytes + FLOAT64 * voters.n + record_bytes(voters.n)
    once += sending(sums, row) + voters.n * row / HOST_RATE
    # A reduce-scatter also sends the ends of a shard's result, and their checksum.
    once += is_audited * (3 if step.scatters else 1) * sending(sums, CHECKSUM)
    groups = math.ceil(step.buckets / math.ceil(RESULT_GROUP / voters.bytes))
    once += sum(groups * sending(hop, hop.bytes * step.buckets / groups) for hop in results)

    there = sending(vectors, vectors.bytes)
    each = there + kernels_against_attackers(cluster, voters, integrity)
    each += LAUNCHES[integrity] * LAUNCH
    each += is_audited * AUDIT_RATE * (there + 2 * (WAIT + round_among(cluster, 2)))
    if by_node:
        across, inside = NODE_ROUNDS[integrity]
        once += across * round_among(cluster, voters.n)
        once += inside * round_among(cluster, job.near + 1)
        each += inside_node(cluster, job, integrity)
    # An auditor holds another owner's columns beside its own.
    held = (1 + is_audited) * step.exchanged * voters.sent / job.bytes
    held += job.narrow * job.bytes  # The filter's sketch reads a shard of all vectors in float32.
    return Cost(step.exchanges * once + step.buckets * each, held)


def sketches_bytes(n: int, step: Step) -> int:
    """The memory of `sketched` for a rule that decides once for each exchange."""
    kept = step.buckets // step.exchanges * (n + 1) * SUMMARY
    return SMALL_BLOCKS + SKETCHES + RESULT_PARTS + kept


def history_on_sketches(cluster: Cluster, n: int, step: Step, *, rule: str = "krum") -> Cost:
    """The hosts filter and the rule decides after the last bucket, and the sums begin only then."""
    job = replace(step.job(cluster, n), planned=False, rule=rule)
    once = (SKETCHED_ROUNDS + (step.exchanges < step.buckets)) * round_among(cluster, n)
    once += SKETCHED_WAITS * WAIT + n * (SUMMARY + record_bytes(n)) / HOST_RATE
    once += deciding("sketched", job) + RESULT_KERNELS * LAUNCH
    once += GROUP + nccl_default(cluster, replace(job, bytes=0, scatters=False))
    each = sketching(cluster, job) + split_collective(cluster, job, summaries(job)).total
    each += weighted_nccl_sum(cluster, job).total + reading_result(cluster, "sketched", job)
    each += SKETCHED_LAUNCHES * LAUNCH
    return Cost(step.exchanges * once + step.buckets * each, sketches_bytes(n, step))


def shared_bytes(step: Step, algorithm: str) -> float:
    """The memory of a fused kernel that peers access. The buckets of DDP alternate in it."""
    return CONTROL + (algorithm == "sharded") * min(2 * step.bytes, step.exchanged)


def path_of(job: Job, step: Step, algorithm: str, fused: str) -> str:
    fits = not job.far and job.n <= MOST_FUSED and shared_bytes(step, algorithm) <= MOST_SHARED
    if algorithm == "ring" and step.scatters:  # Messages need less memory.
        fits = fits and step.bytes <= MOST_SHARED / 2
    return "fused " * (fits and fused != "never" and algorithm != "sketched") + algorithm


def without_plans(cluster: Cluster, job: Job, step: Step, path: str) -> float:
    """The device does the work of planned calls, except for their checks, and the hosts agree.

    The first agreement finds the device idle. The hosts never wait for it, so the second overlaps
    with the work that they have launched since.
    """
    device = step.total(job, lambda each: device_duration(cluster, path, each).total)
    host = step.total(job, partial(host_seconds, path)) + step.exchanges * HANDOVER
    if path in ("sharded", "ring"):  # Otherwise the check is part of a message or kernel.
        device -= step.buckets * nccl_collective(cluster, job, *check_plans(job)).total
        host -= step.buckets * GROUP
    # This share of the work is launched after the second agreement.
    if step.scatters:
        late = 1 / step.buckets
    elif path.endswith("ring"):
        late = step.buckets * combining(cluster, job) / device
    else:  # These are the sums of `sketched`, or the results of `sharded`.
        late = 1 if path == "sketched" else 1 / 2
    agreement = (1 if path == "sketched" else 2) * round_among(cluster, job.n)
    agreed = min(AGREEMENTS, step.buckets + (not step.scatters)) * agreement + (1 - late) * host
    return max(agreement + device, agreed + late * max(device, host))


def with_rule(
    cluster: Cluster,
    n: int,
    step: Step,
    *,
    rule: str,
    algorithm: str = "sharded",
    fused: str = "auto",
    planned: bool = False,
) -> Cost | None:
    """Takes the keywords of robustify, for a rule that decides once for each exchange."""
    if n < (7 if rule == "bulyan" else 5):
        return None
    job = replace(step.job(cluster, n), rule=rule, planned=True)
    path = path_of(job, step, algorithm, fused)
    job = replace(job, narrow=step.is_widened and path in ("sharded", "ring"))
    if planned:
        total = step.total(job, partial(seconds, cluster, path))
    else:
        total = without_plans(cluster, job, step, path)
    memory = {"ring": n, "sharded": 1, "sketched": 0}[algorithm] * step.exchanged
    if path.startswith("fused"):  # Bulyan selects in a kernel of its own.
        total += (rule == "bulyan") * step.exchanges * (GAP + KERNEL)
        memory += shared_bytes(step, algorithm)
    elif path == "sharded":  # The result has a padded copy, or the next group has begun.
        memory += step.bytes
    elif path == "sketched":
        memory = sketches_bytes(n, step)
    elif step.scatters:  # A ring keeps the columns that it combines, beside two segments.
        memory = min(memory, step.bytes + 2 * shards_per_segment(job) * step.bytes)
    widened = job.bytes if widens_to_measure(job) or widens_to_combine(job) else 0
    return Cost(total, memory * job.sent / job.bytes + widened)


RULES = {"Krum": "krum", "Brute": "mda", "Bulyan": "bulyan"}
_krum = partial(with_rule, rule="krum")
SETTINGS: dict[str, Callable[[Cluster, int, Step], Cost | None]] = {
    '`against="faults"`': against_faults,
    '`against="attackers"`': against_attackers,
    "the same, by node": partial(against_attackers, by_node=True),
    'the same, by node, `integrity="none"`': partial(
        against_attackers, by_node=True, integrity="none"
    ),
    "Krum, sketched, `history=True`": history_on_sketches,
    **{name: partial(with_rule, rule=rule) for name, rule in RULES.items()},
    "Krum, `planned=True`": partial(_krum, planned=True),
    'Krum, `fused="never"`': partial(_krum, fused="never"),
    **{
        f"{name}, ring": partial(with_rule, rule=rule, algorithm="ring")
        for name, rule in RULES.items()
    },
    "Krum, ring, `planned=True`": partial(_krum, algorithm="ring", planned=True),
    'Krum, ring, `fused="never"`': partial(_krum, algorithm="ring", fused="never"),
}
"""Each returns None where the setting is not available."""
