# SPDX-License-Identifier: MIT
"""Starts the workers once and sends each run to them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import cast

from rich.progress import Progress as Bars

from byzccl.lab.console import show_step
from byzccl.lab.data import Dataset
from byzccl.lab.demo.runs import DemoResult, DemoSettings, Run
from byzccl.lab.demo.tables import rule_label
from byzccl.lab.demo.worker import Worker
from byzccl.lab.engines.launcher import Team, launch
from byzccl.lab.outcome import Progress
from byzccl.lab.results import attack_label

TIMEOUT = 1800
"""The seconds that a worker waits for the others, as by default in torch."""


class Workers(Team):
    def train(self, run: Run, progress: Progress = lambda step, accuracy: None) -> DemoResult:
        """Executes one run on all workers and returns rank 0's result. Raises RankFailed."""
        return cast(DemoResult, self.call(run, progress))


@contextmanager
def team(settings: DemoSettings, dataset: Dataset) -> Iterator[Workers]:
    with launch(settings.workers, lambda: Worker(settings, dataset).train, TIMEOUT) as pipes:
        yield Workers(pipes)


def train(
    runs: list[Run], settings: DemoSettings, dataset: Dataset, bars: Bars
) -> list[DemoResult]:
    """Executes the runs one after the other and shows their progress."""
    results: list[DemoResult] = []
    every, current = bars.add_task("runs", total=len(runs)), bars.add_task("", total=settings.steps)
    with team(settings, dataset) as workers:
        for run in runs:
            threat = attack_label(run.attack) if run.faulty is None else "a faulty device"
            threat = threat if run.link is None else "a faulty link"
            name, begin = f"{rule_label(run.rule)}, {threat}", time.perf_counter()
            results.append(workers.train(run, partial(show_step, bars, current, name)))
            bars.advance(every)
            bars.console.print(
                f"{len(results):3}/{len(runs)}  {name}: {100 * results[-1].accuracy:.1f} % "
                f"after {settings.steps} steps, {time.perf_counter() - begin:.1f} s"
            )
    bars.remove_task(current)
    return results
