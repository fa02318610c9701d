# SPDX-License-Identifier: MIT
"""What the watch adds to a step of robust DDP."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import numpy as np

import byzccl
from benchmarks.harness.ranks import on_ranks
from benchmarks.harness.results import Row
from benchmarks.harness.training import Trainer, Variant, Workload
from benchmarks.harness.turns import compare, growth, take_turns

_PLAIN = "not watched"


@on_ranks
def watch(megabytes: float, rule: str, turns: int) -> Iterable[Row]:
    """Wall times are noisy, so `look_time` is the CPU time in the watch of rank 0, which logs."""
    work, spent = Workload(megabytes), 0.0
    trainers = {name: Trainer(Variant(rule), work) for name in (_PLAIN, "watched", "with a log")}

    def timed(look: Callable[[], None]) -> None:
        nonlocal spent
        start = time.thread_time()
        look()
        spent += 1e3 * (time.thread_time() - start)

    with tempfile.TemporaryDirectory() as folder:
        trainers[_PLAIN].robust.watch.close()
        byzccl.watch(trainers["with a log"].robust, log=Path(folder) / "run.jsonl")
        for trainer in trainers.values():
            trainer.robust.watch.look = partial(timed, trainer.robust.watch.look)
        steps = {name: trainer.passes for name, trainer in trainers.items()}
        measured = take_turns(steps, turns, observe=growth("look_time", lambda: spent))
        trainers["with a log"].robust.watch.close()
    rows = compare(measured, _PLAIN)
    return (rows[name] | {"look_time": np.median(measured[name]["look_time"][0])} for name in rows)
