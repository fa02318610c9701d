# SPDX-License-Identifier: MIT
"""Cases that compare byzccl's communication with Gloo's, without a model."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

import byzccl
from benchmarks.harness.ranks import on_ranks, own_normal
from benchmarks.harness.results import Row
from benchmarks.harness.turns import against_floor, compare, take_turns

_GLOO = "Gloo"


@on_ranks
def all_reduce(
    megabytes: float, calls: int, rules: Sequence[str], turns: int, seconds: float
) -> Iterable[Row]:
    """The floor is the time that the work of all ranks takes if no core is ever idle."""
    n, x = dist.get_world_size(), own_normal(int(megabytes * 1e6) // 4)
    scratch, communicator = torch.empty_like(x), byzccl.Communicator()
    reports = {}

    def robust(rule: str) -> None:
        pending = communicator.all_reduce(scratch, rule)
        pending.wait()
        reports[rule] = pending.report()

    def observe(name: str) -> dict[str, float]:
        if name == _GLOO:
            return {}
        phases = {f"{phase}_time": 1e3 * lap for phase, lap in reports[name].phases.items()}
        return {"bytes_sent": reports[name].bytes_sent, **phases}

    variants = {_GLOO: partial(dist.all_reduce, scratch)}
    variants |= {rule: partial(robust, rule) for rule in rules}
    refill = partial(scratch.copy_, x)
    measured = take_turns(variants, turns, seconds, calls=calls, before=refill, observe=observe)
    rows, cores = compare(measured, _GLOO), len(os.sched_getaffinity(0))
    for name, samples in measured.items():
        rows[name] |= against_floor(samples, samples["cpu_time"].sum(0) / cores)
        rows[name]["bytes_floor"] = 2 * (n - 1) * x.nbytes // n
    return rows.values()


@on_ranks
def connect(turns: int) -> Iterable[Row]:
    """Each group or communicator is closed before the next one is created."""
    made: list[Any] = []

    def close(name: str) -> dict[str, float]:
        (dist.destroy_process_group if name == _GLOO else byzccl.Communicator.close)(made.pop())
        return {}

    variants = {
        _GLOO: lambda: made.append(dist.new_group()),
        "Communicator": lambda: made.append(byzccl.Communicator()),
    }
    return compare(take_turns(variants, turns, observe=close), _GLOO).values()


@on_ranks
def node(megabytes: float, turns: int) -> Iterable[Row]:
    """Every rank sends its vector to all others and receives theirs.

    The all-to-all posts all of torch's isend and irecv calls at once. Like publish(copy=False),
    they use the sender's vector in place until they complete; publish() copies it first.
    `fastest_ratio` compares the fastest turns, because other load only adds time.
    """
    rank, n, count = dist.get_rank(), dist.get_world_size(), int(megabytes * 1e6) // 4
    x, steps = torch.full((count,), float(rank)), itertools.count()
    inboxes = {peer: torch.zeros(count) for peer in range(n) if peer != rank}

    def all_to_all() -> None:
        works = [dist.irecv(inbox, peer) for peer, inbox in inboxes.items()]
        works += [dist.isend(x, peer) for peer in inboxes]
        for work in works:
            work.wait()

    def collect(copy: bool) -> None:
        step = next(steps)
        end.publish(0, step, x, list(inboxes), copy=copy)
        vectors = end.collect(0, step, n, own=x).vectors
        assert [float(vector[-1]) for vector in vectors] == list(range(n))

    variants = {_GLOO: all_to_all}
    variants |= {f"Node, copy={copy}": partial(collect, copy) for copy in (False, True)}
    with byzccl.Node(count=count) as end:
        rows = compare(take_turns(variants, turns), _GLOO)
    fastest = rows[_GLOO]["fastest_time"]
    return (row | {"fastest_ratio": row["fastest_time"] / fastest} for row in rows.values())
