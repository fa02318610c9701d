# SPDX-License-Identifier: MIT
"""Estimates the time and memory that byzccl adds to a whole step of three usual jobs.

The step's time on the GPU is assumed. The host's times are the stored results of the benchmarks
`host_time`, `launches` and `watch_time`, and the reduction is modelled.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial

from benchmarks.harness.results import STORED, read, where
from benchmarks.scaling import memory, steps
from benchmarks.scaling.seconds import GAP, LAUNCH, Cluster, host_seconds
from benchmarks.scaling.steps import MIB, Cost, Step

VERIFY_EVERY = 100
VERIFIED_SLOWDOWN = 3  # It is assumed that a verified step takes the GPU so many times as long.
VERIFICATION_BYTES = 512 * MIB  # the default `max_bytes` of verify()


@dataclass(frozen=True)
class TrainingJob:
    name: str
    model: str  # as the benchmarks call it
    ranks: int
    step: Step
    gpu_seconds: float  # A plain step takes this long.
    copied_parameters: int = 0  # DDP copies each gradient back from its bucket.
    largest_group: float = 0  # bytes, under FSDP2

    @property
    def precision(self) -> str:
        """That of the gradients."""
        return "bfloat16, reduced in float32" if self.step.is_widened else self.step.dtype

    @property
    def largest(self) -> Step:
        """The step that determines the memory."""
        return replace(self.step, bytes=max(self.step.bytes, self.largest_group))


JOBS = (
    TrainingJob("ResNet-50", "ResNet-50", 8, Step("DDP", 5, 20.4e6, False), 0.09, 161),
    TrainingJob("GPT-2", "GPT-2", 8, Step("DDP", 13, 38.3e6, False), 0.05, 148),
    TrainingJob(
        "Llama 3 8B", "Llama", 64, Step("FSDP2", 33, 973e6, True, is_widened=True), 1.4, 0, 2.1e9,
    ),
)  # fmt: skip


def _stored(case: str, field: str, **wanted: object) -> float:
    (row,) = where(read(STORED / f"{case}.json").rows, **wanted)
    return float(row[field])


def _cpu_seconds(job: TrainingJob, variant: str) -> float:
    return _stored("host_time", "cpu_time", model=job.model, variant=variant) / 1e3


def _host_seconds(job: TrainingJob, variant: str) -> float:
    """The benchmark runs on CPU tensors, so the time of the launches comes on top."""
    launches = _stored("launches", "launches", model=job.model, variant=variant)
    return _cpu_seconds(job, variant) + LAUNCH * launches


def added_on_gpu(cluster: Cluster, job: TrainingJob, cost: Cost | None) -> float:
    """The share that a reduction adds to the step if the backward pass hides none of its excess."""
    assert cost is not None
    added = cost.seconds - steps.of_nccl(cluster, job.ranks, job.step)
    if job.copied_parameters:  # The copies begin only after the last bucket.
        added += cluster.copying(job.step.exchanged) + job.copied_parameters * GAP
    return added / job.gpu_seconds


def faults_if_gpu_limits(cluster: Cluster, job: TrainingJob) -> float:
    """The GPU idles while the host inspects the model."""
    on_gpu = _cpu_seconds(job, "inspection") + VERIFIED_SLOWDOWN * job.gpu_seconds
    verified = max(on_gpu, _host_seconds(job, "verified step")) / job.gpu_seconds - 1
    reduction = steps.against_faults(cluster, job.ranks, job.step)
    return added_on_gpu(cluster, job, reduction) + verified / VERIFY_EVERY


def faults_if_host_limits(cluster: Cluster, job: TrainingJob) -> float:
    added = _cpu_seconds(job, "ordinary step") - _cpu_seconds(job, "plain step")
    added += job.step.total(job.step.job(cluster, job.ranks), partial(host_seconds, "sketched"))
    if job.step.scatters:  # The step was timed on a few ranks, for which the watch costs less.
        added += _stored("watch_time", "cpu_time", voters=job.ranks, variant="watched") / 1e3
    verified = _host_seconds(job, "verified step") - _host_seconds(job, "ordinary step")
    return (added + verified / VERIFY_EVERY) / _host_seconds(job, "plain step")


def all_memory(cluster: Cluster, job: TrainingJob, setting: str, cost: Cost | None) -> float:
    """The bytes of byzccl's own buffers and of NCCL's, on each GPU."""
    assert cost is not None
    return cost.memory + MIB * memory.mebibytes(setting, job.ranks, cluster.gpus)
