# SPDX-License-Identifier: MIT
"""Times variants in turns, so that noise affects them equally, and compares them."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping

import numpy as np
import torch.distributed as dist

from benchmarks.harness.ranks import from_all_ranks
from benchmarks.harness.results import Row

Samples = dict[str, np.ndarray]
"""The counters [ranks, turns] of one variant. `real_time` and `cpu_time` are in milliseconds."""
Observer = Callable[[str], Mapping[str, float]]
"""Returns further counters of the call that the named variant has just made."""


def _barrier() -> None:
    if dist.is_initialized():
        dist.barrier()


def _time(variant: Callable[[], object], calls: int) -> dict[str, float]:
    _barrier()
    start, used = time.perf_counter(), time.process_time()
    for _ in range(calls):
        variant()
    real = time.perf_counter() - start
    _barrier()  # Until here, the other ranks may need this rank's threads and receive its bytes.
    cpu = time.process_time() - used
    return {"real_time": 1e3 * real / calls, "cpu_time": 1e3 * cpu / calls}


def take_turns(
    variants: Mapping[str, Callable[[], object]],
    turns: int,
    seconds: float = math.inf,
    *,
    least: int = 3,
    calls: int = 1,
    before: Callable[[], object] = lambda: None,
    observe: Observer = lambda name: {},
) -> dict[str, Samples]:
    """Returns the samples of all ranks for each variant. Every rank must call this function.

    A turn makes `calls` consecutive calls of each variant, between untimed calls of `before` and
    `observe`. One turn is a warm-up and is dropped. The loop ends after `turns` further turns, or
    once `seconds` have passed and `least` are done.
    """
    taken: dict[str, list[dict[str, float]]] = {name: [] for name in variants}
    end = time.monotonic() + seconds
    for turn in range(turns + 1):
        for name, variant in variants.items():
            before()
            taken[name].append({**_time(variant, calls), **observe(name)})
        if turn >= least and any(from_all_ranks(time.monotonic() > end)):
            break
    ranks = from_all_ranks(taken)
    return {
        name: {
            counter: np.array([[sample[counter] for sample in rank[name][1:]] for rank in ranks])
            for counter in taken[name][0]
        }
        for name in variants
    }


def growth(counter: str, read: Callable[[], float]) -> Observer:
    """Returns an observer of how much read() has grown since the previous variant's call."""
    readings = [read()]

    def observe(name: str) -> dict[str, float]:
        readings.append(read())
        return {counter: readings[-1] - readings[-2]}

    return observe


def slowest(samples: Samples) -> np.ndarray:
    """Returns the time [turns] of each turn's slowest rank."""
    return samples["real_time"].max(0)


def compare(measured: Mapping[str, Samples], baseline: str) -> dict[str, Row]:
    """Returns the row of each variant, whose figures are medians over the turns.

    `cpu_time` is the sum over the ranks, and every other counter is their maximum. `ratio` is the
    time as a multiple of the baseline's in the same turn; `ratio_q1` and `ratio_q3` are quartiles.
    """
    rows = {}
    for name, samples in measured.items():
        times = slowest(samples)
        lower, middle, upper = np.quantile(times / slowest(measured[baseline]), [0.25, 0.5, 0.75])
        rows[name] = {
            "variant": name,
            "iterations": len(times),
            **{counter: np.median(values.max(0)) for counter, values in samples.items()},
            "cpu_time": np.median(samples["cpu_time"].sum(0)),
            "fastest_time": times.min(),
            "ratio": middle,
            "ratio_q1": lower,
            "ratio_q3": upper,
        }
    return rows


def against_floor(samples: Samples, floor: np.ndarray) -> Row:
    """Returns the counters that compare a variant with a lower bound [turns] on its time."""
    return {"floor_time": np.median(floor), "floor_ratio": np.median(slowest(samples) / floor)}
