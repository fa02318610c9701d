# SPDX-License-Identifier: MIT
"""Runs ranks as forked processes, and interleaves the measured cases in them."""

from __future__ import annotations

import json
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # DDP imports this slow module. Import it once, before forking.
import torch.distributed as dist
import torch.multiprocessing

Body = Callable[[int], Any]


def _child(rank: int, n: int, folder: str, body: Body, prepare: Body) -> None:
    prepare(rank)
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo",
        init_method=f"file://{folder}/store",
        rank=rank,
        world_size=n,
        timeout=timedelta(minutes=5),
    )
    result = body(rank)
    (Path(folder) / f"{rank}.json").write_text(json.dumps(result))
    dist.barrier()
    dist.destroy_process_group()


def run(n: int, body: Body, prepare: Body = lambda rank: None) -> list[Any]:
    """Returns the results of body(rank) on n ranks, each a process with one thread for torch.

    Each rank calls prepare(rank) before the rendezvous. Call this function before torch has run
    anything in parallel: the ranks are forked.
    """
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.start_processes(
            _child, args=(n, folder, body, prepare), nprocs=n, start_method="fork"
        )
        return [json.loads((Path(folder) / f"{rank}.json").read_text()) for rank in range(n)]


def take_turns(
    cases: Mapping[str, Callable[[], None]],
    most: int,
    seconds: float,
    before: Callable[[], object] = lambda: None,
) -> dict[str, list[float]]:
    """Returns this rank's seconds for each case and repetition. The calls of `before` are untimed.

    Every repetition runs all cases, so that noise affects them equally. The first repetition is a
    warm-up and is dropped. Rank 0 stops after `most` repetitions, or once `seconds` have passed and
    at least three are done.
    """
    times: dict[str, list[float]] = {name: [] for name in cases}
    end = time.monotonic() + seconds
    for turn in range(most + 1):
        for name, case in cases.items():
            before()
            dist.barrier()
            start = time.monotonic()
            case()
            if turn > 0:
                times[name].append(time.monotonic() - start)
        over = torch.tensor([turn >= 3 and time.monotonic() > end])
        dist.broadcast(over, 0)
        if over.item():
            break
    return times


def slowest(times: list[list[float]]) -> list[float]:
    """Returns the slowest rank's time for each repetition."""
    return [max(turn) for turn in zip(*times, strict=True)]


def median_ratio(times: list[float], base: list[float]) -> float:
    """Returns the median over the repetitions of times / base."""
    return statistics.median(a / b for a, b in zip(times, base, strict=True))
