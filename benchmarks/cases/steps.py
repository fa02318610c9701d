# SPDX-License-Identifier: MIT
"""Cases that compare a step of robust DDP with a step of plain DDP."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial

import numpy as np
import torch.distributed as dist

from benchmarks.harness import memory
from benchmarks.harness.network import emulated_hosts, host_of
from benchmarks.harness.ranks import from_all_ranks, launch, on_ranks
from benchmarks.harness.results import Row
from benchmarks.harness.training import (
    ATTACKERS,
    BUCKET_MEGABYTES,
    FAULTS,
    PLAIN,
    SHARDED,
    SKETCHED,
    SKETCHED_MDA,
    SKEWED,
    Trainer,
    Variant,
    Workload,
)
from benchmarks.harness.turns import compare, growth, take_turns

_BY_NODE = {"ranks_per_voter": "node"}
_ON_SKETCHES = {"algorithm": "sketched", "history": True}
UNCHECKED = Variant(against="faults", words="no test of the result", options={"integrity": "none"})
CLUSTERS = {
    "4x1": [FAULTS, UNCHECKED, ATTACKERS, SKEWED],
    "8x1": [FAULTS, UNCHECKED],
    "4x2": [
        FAULTS,
        UNCHECKED,
        Variant(against="faults", words="checked", options={"integrity": "checked"}),
        ATTACKERS,
        Variant(against="attackers", words="one voter per node", options=_BY_NODE),
        Variant(against="attackers", words="on sketches", options=_ON_SKETCHES),
    ],
    "2x4": [FAULTS, UNCHECKED],
}
"""The variants for each cluster, whose name is its number of hosts times the ranks of a host."""
_M_MMAP_THRESHOLD = -3


def _steps(variants: Sequence[Variant], work: Workload) -> dict[str, Callable[[], None]]:
    return {
        variant.name: Trainer(variant, work, bucket_cap_mb=BUCKET_MEGABYTES).step
        for variant in (PLAIN, *variants)
    }


@on_ranks
def one_host(cpu: str, megabytes: float, turns: int, seconds: float) -> Iterable[Row]:
    """No link limits the ranks, so this shows what the additional passes over the gradient cost."""
    steps = _steps([FAULTS, ATTACKERS, SKEWED], Workload(megabytes, cpu))
    return compare(take_turns(steps, turns, seconds), PLAIN.name).values()


def hosts(
    cluster: str, megabits: int, delay_ms: int, megabytes: float, turns: int, seconds: float
) -> list[Row]:
    """The links are the bottleneck, as in a cluster. The bytes are those of the busiest link."""
    count, per_host = map(int, cluster.split("x"))
    n = count * per_host

    def body() -> list[Row]:
        steps = _steps(CLUSTERS[cluster], Workload(megabytes, batch=8))
        sent = partial(network.bytes_from, host_of(network, dist.get_rank(), n))
        measured = take_turns(steps, turns, seconds, observe=growth("link_bytes", sent))
        busiest = {name: samples["link_bytes"].max(0) for name, samples in measured.items()}
        return [
            row | {"bytes_ratio": np.median(busiest[name] / busiest[PLAIN.name])}
            for name, row in compare(measured, PLAIN.name).items()
        ]

    with ExitStack() as stack:
        try:
            network = stack.enter_context(emulated_hosts(count, megabits, delay_ms))
        except PermissionError as error:
            print(f"The cluster {cluster} needs root and iproute2, and is left out: {error}")
            return []
        return launch(n, body, network)


sites = hosts


def step_memory(ranks: int, megabytes: float) -> Iterator[Row]:
    """Each variant runs in new processes, and the figure is the highest peak among the ranks."""

    def body(variant: Variant) -> Row:
        work = Workload(megabytes, batch=1)
        trainer = Trainer(variant, work, gradient_as_bucket_view=True)
        trainer.step()
        memory.reset_peak()  # DDP briefly needs more when it starts, which hides the difference.
        for _ in range(5):
            trainer.step()
        peak = max(from_all_ranks(memory.peak_bytes()))
        return {"variant": variant.name, "gradient_bytes": 4 * work.elements, "peak_bytes": peak}

    # With a fixed threshold, glibc returns freed tensors to the kernel at once. Ranks inherit it.
    ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 64 << 10)
    variants = (PLAIN, SHARDED, SKETCHED, SKETCHED_MDA)
    rows = [launch(ranks, partial(body, variant)) for variant in variants]
    return (row | {"extra_bytes": row["peak_bytes"] - rows[0]["peak_bytes"]} for row in rows)
