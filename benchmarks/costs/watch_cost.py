# SPDX-License-Identifier: MIT
"""The cost of watching the ranks of a robust DDP, as a share of its step.

    python -m benchmarks.costs.watch_cost            # 4 processes, gradients of 1 and 25 MB
    python -m benchmarks.costs.watch_cost --json

Three models are interleaved: not watched, watched, and watched with a log. A round takes as long as
its slowest rank, and the result is the median of the ratios. That is noisy on a busy machine, so
the benchmark also shows the more reliable CPU time that rank 0, which logs, spends in the watch.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.step_cost.models import WIDTH, Pace, make_model
from benchmarks.step_cost.ranks import median_ratio, run, slowest, take_turns

GOAL = 0.01
PLAIN, WATCHED, LOGGED = "not watched", "watched", "with a log"


class _Case:
    """A robust model that records the CPU time spent in its watch."""

    def __init__(self, megabytes: float, rule: str, x: torch.Tensor) -> None:
        torch.manual_seed(0)
        self.ddp = DistributedDataParallel(make_model(megabytes, Pace()))
        self.robust = byzccl.ddp.robustify(self.ddp, rule)
        self.x = x
        self.looks: list[float] = []

    def time_looks(self) -> None:
        look = self.robust.watch.look

        def timed() -> None:
            start = time.thread_time()
            look()
            self.looks.append(time.thread_time() - start)

        self.robust.watch.look = timed  # type: ignore[method-assign]

    def step(self) -> None:
        self.ddp(self.x).square().mean().backward()


def measure(n: int, megabytes: float, rule: str, turns: int) -> dict[str, Any]:
    """Measures one model size."""

    def body(rank: int) -> dict[str, Any]:
        x = torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(rank))
        cases = {name: _Case(megabytes, rule, x) for name in (PLAIN, WATCHED, LOGGED)}
        with tempfile.TemporaryDirectory() as folder:
            cases[PLAIN].robust.watch.close()
            byzccl.watch(cases[LOGGED].robust, log=Path(folder) / "run.jsonl")
            for case in cases.values():
                case.time_looks()
            steps = {name: case.step for name, case in cases.items()}
            times = take_turns(steps, turns, seconds=600)
            cases[LOGGED].robust.watch.close()
        return {"times": times, "looks": {name: case.looks for name, case in cases.items()}}

    ranks = run(n, body)
    times = {name: slowest([rank["times"][name] for rank in ranks]) for name in ranks[0]["times"]}
    step = statistics.median(times[PLAIN])
    looks = {name: statistics.median(ranks[0]["looks"][name]) for name in times}
    return {
        "ranks": n,
        "megabytes": megabytes,
        "rule": rule,
        "step_seconds": step,
        "ratios": {name: median_ratio(of_case, times[PLAIN]) for name, of_case in times.items()},
        "look_seconds": looks,
        "share": {name: seconds / step for name, seconds in looks.items()},
        "goal": GOAL,
        "load": os.getloadavg()[0],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--megabytes", type=float, nargs="+", default=[1, 25], metavar="MB")
    parser.add_argument("--rule", default="guarded_mean(f=1)")
    parser.add_argument("--turns", type=int, default=40)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    found = [
        measure(options.ranks, size, options.rule, options.turns) for size in options.megabytes
    ]
    if options.json:
        print(json.dumps(found))
        return
    for one in found:
        print(
            f"{one['ranks']} ranks, {one['megabytes']:g} MB, {one['rule']}: a step takes "
            f"{1e3 * one['step_seconds']:.1f} ms (load {one['load']:.1f})"
        )
        for name in (WATCHED, LOGGED):
            print(
                f"  {name:<12} {one['ratios'][name]:.3f} times as long; looking takes "
                f"{1e6 * one['look_seconds'][name]:.0f} us, {100 * one['share'][name]:.2f} % "
                f"(goal {100 * GOAL:g} %)"
            )


if __name__ == "__main__":
    main()
