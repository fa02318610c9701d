# SPDX-License-Identifier: MIT
"""Estimates Llama's step if each group is reduced beside the backward pass of the next."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from benchmarks.scaling import jobs, steps
from benchmarks.scaling.seconds import Cluster, combining, device_duration, measuring
from benchmarks.scaling.steps import Step

LLAMA = jobs.JOBS[2]
BLOCKS, BLOCK = steps.FSDP2.buckets, steps.FSDP2.bytes
BACKWARD = 2 / 3  # its share of a plain step
NCCL_SHARE = 16 / 132  # the multiprocessors that NCCL takes while it moves bytes
LAUNCHING = 1.2e-3  # the host's seconds for the backward pass of a block


@dataclass(frozen=True)
class Reduction:
    """The seconds for one group."""

    seconds: float
    moving: float  # NCCL moves bytes for so long.
    computing: float = 0  # byzccl's kernels fill the device for so long.
    starts_late: bool = False  # whether the host first launches the next group's kernels


Model = Callable[[Cluster, Step], Reduction]


def plain(cluster: Cluster, group: Step) -> Reduction:
    seconds = steps.of_nccl(cluster, LLAMA.ranks, group)
    return Reduction(seconds, seconds)


def krum(cluster: Cluster, group: Step, algorithm: str = "sharded") -> Reduction:
    job = replace(group.job(cluster, LLAMA.ranks), rule="krum", narrow=True, planned=True)
    took = device_duration(cluster, algorithm, job)
    measure = measuring(cluster, job) / (job.n if algorithm == "sharded" else 1)
    return Reduction(took.total, took.bytes, measure + combining(cluster, job) / job.n)


def attackers(cluster: Cluster, group: Step) -> Reduction:
    job = replace(group.job(cluster, LLAMA.ranks), narrow=True)
    cost = steps.against_attackers(cluster, job.n, group)
    assert cost is not None
    computing = steps.kernels_against_attackers(cluster, job)
    return Reduction(cost.seconds, krum(cluster, group).moving, computing, starts_late=True)


def backward_seconds(cluster: Cluster, model: Model, blocks: int) -> float:
    """The output layer is reduced first and the embedding last, which nothing hides."""
    sizes = [LLAMA.largest_group, *[blocks * BLOCK] * (BLOCKS // blocks)]
    layers = [BACKWARD * LLAMA.gpu_seconds * size / sum(sizes) for size in sizes]
    reductions = [model(cluster, replace(LLAMA.step, buckets=1, bytes=size)) for size in sizes]
    total = layers[0] + reductions[0].seconds  # The embedding has the output layer's size.
    for reduction, beside in zip(reductions, [*layers[1:], 0], strict=True):
        slowed = beside + reduction.computing + NCCL_SHARE * reduction.moving
        total += max(slowed, reduction.seconds + reduction.starts_late * blocks * LAUNCHING)
    return total


def added(cluster: Cluster, model: Model, blocks: int = 1) -> float:
    """The share that a model adds to the step, with so many blocks in each group."""
    ours, torchs = (backward_seconds(cluster, each, blocks) for each in (model, plain))
    return (ours - torchs) / LLAMA.gpu_seconds


def added_without_overlap(
    cluster: Cluster, cost: Callable[[Cluster, int, Step], steps.Cost | None], blocks: int = 1
) -> float:
    groups = BLOCKS // blocks + 1
    size = LLAMA.step.bytes * LLAMA.step.buckets / groups
    job = replace(LLAMA, step=replace(LLAMA.step, buckets=groups, bytes=size))
    return jobs.added_on_gpu(cluster, job, cost(cluster, job.ranks, job.step))


def estimates(cluster: Cluster) -> dict[str, tuple[float, float]]:
    """Returns the share that each setting adds without overlap, and with it."""
    ring = partial(krum, algorithm="ring")
    settings: dict[str, tuple[str, Model, int]] = {
        '`"krum(f=1)"`': ("Krum", krum, 1),
        '`"krum(f=1)", algorithm="ring"`': ("Krum, ring", ring, 1),
        '`against="attackers"`': ('`against="attackers"`', attackers, 1),
        "the same, with two blocks in each group": ('`against="attackers"`', attackers, 2),
    }
    return {
        name: (
            added_without_overlap(cluster, steps.SETTINGS[setting], blocks),
            added(cluster, model, blocks),
        )
        for name, (setting, model, blocks) in settings.items()
    }
