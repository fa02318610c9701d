# SPDX-License-Identifier: MIT
"""Shows how robust DDP overlaps its communication with the backward pass."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

import torch.distributed as dist

from benchmarks.harness.ranks import from_all_ranks, on_ranks
from benchmarks.harness.results import Row
from benchmarks.harness.training import Trainer, Variant, Workload, loss_of

_BUCKETS = 6


@on_ranks
def trace(megabytes: float, rules: Sequence[str]) -> Iterator[Row]:
    """Records the phases of each rank in one step, as (phase, bucket, begin, end) in seconds."""
    work = Workload(megabytes, "idle")
    options = {"bucket_cap_mb": max(1.0, megabytes / _BUCKETS), "gradient_as_bucket_view": True}
    for rule in rules:
        trainer = Trainer(Variant(rule), work, **options)
        for _ in range(3):  # The last step is kept, and the others warm up.
            trainer.zero_grad()
            dist.barrier()
            begin = time.monotonic()
            loss = loss_of(trainer.model, trainer.x)
            middle = time.monotonic()
            loss.backward()
            passes = [("forward", -1, begin, middle), ("backward", -1, middle, time.monotonic())]
        yield {"variant": rule, "spans": from_all_ranks([*passes, *trainer.robust.report().spans])}
