# SPDX-License-Identifier: MIT
"""Cases that show how well robust DDP overlaps its communication with the backward pass."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

import torch
import torch.distributed as dist

from benchmarks.harness.ranks import from_all_ranks, on_ranks
from benchmarks.harness.results import Row
from benchmarks.harness.training import PLAIN, Trainer, Variant, Workload, loss_of
from benchmarks.harness.turns import against_floor, compare, slowest, take_turns

_BUCKETS = 6
_ALONE, _GATHER, _TAIL = "no communication", "gather the result", "last bucket"


def _trainers(rules: Sequence[str], megabytes: float, cpu: str) -> dict[str, Trainer]:
    work = Workload(megabytes, cpu)
    options = {"bucket_cap_mb": max(1.0, megabytes / _BUCKETS), "gradient_as_bucket_view": True}
    variants = {PLAIN.name: PLAIN, **{rule: Variant(rule) for rule in rules}}
    return {name: Trainer(variant, work, **options) for name, variant in variants.items()}


@on_ranks
def ddp_step(
    cpu: str, megabytes: float, rules: Sequence[str], turns: int, seconds: float
) -> Iterable[Row]:
    """The floor is the two passes without communication, plus what cannot overlap with them.

    For a distance rule, that is gathering the result, since the selection waits for the last
    bucket. For any other rule, it is exchanging the last bucket and gathering its result. Both are
    taken as the time of all_to_all_single for the same bytes.
    """
    trainers = _trainers(rules, megabytes, cpu)
    plain, n = trainers[PLAIN.name], dist.get_world_size()
    buckets = plain.model.reducer._get_zeros_like_grad_buckets()
    sizes = [bucket.buffer().numel() // n * n for bucket in buckets]
    whole, last = torch.zeros(2, sum(sizes)), torch.zeros(2, sizes[-1])

    def alone() -> None:
        with plain.model.no_sync():
            plain.passes()

    def tail() -> None:
        dist.all_to_all_single(*last)
        dist.all_to_all_single(*last)

    def zero_grads() -> None:
        for trainer in trainers.values():
            trainer.zero_grad()

    variants = {_ALONE: alone, _GATHER: partial(dist.all_to_all_single, *whole), _TAIL: tail}
    variants |= {name: trainer.passes for name, trainer in trainers.items()}
    measured = take_turns(variants, turns, seconds, before=zero_grads)
    rows = compare(measured, PLAIN.name)
    for rule in rules:
        exposed = _GATHER if trainers[rule].robust.report().distances.numel() else _TAIL
        floor = slowest(measured[_ALONE]) + slowest(measured[exposed])
        rows[rule] |= against_floor(measured[rule], floor)
    return rows.values()


@on_ranks
def trace(megabytes: float, rules: Sequence[str]) -> Iterator[Row]:
    """Records the phases of each rank in one step, as (phase, bucket, begin, end) in seconds."""
    trainers = _trainers(rules, megabytes, "idle")
    for rule in rules:
        trainer = trainers[rule]
        for _ in range(3):  # The last step is kept, and the others warm up.
            trainer.zero_grad()
            dist.barrier()
            begin = time.monotonic()
            loss = loss_of(trainer.model, trainer.x)
            middle = time.monotonic()
            loss.backward()
            passes = [("forward", -1, begin, middle), ("backward", -1, middle, time.monotonic())]
        yield {"variant": rule, "spans": from_all_ranks([*passes, *trainer.robust.report().spans])}
