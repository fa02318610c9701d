# SPDX-License-Identifier: MIT
"""What the commands of the lab and the demo print: results, tables and progress bars."""

from __future__ import annotations

import math
import signal
import sys
import time
from collections.abc import Iterable
from dataclasses import asdict
from typing import Any, NamedTuple, TextIO

from rich.console import Console, JustifyMethod
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)
from rich.table import Table as RichTable
from rich.text import Text

from byzccl._base.user_input import printable
from byzccl._cli.views.html import Table
from byzccl.lab.experiment import Experiment
from byzccl.lab.plan import Plan, Planned
from byzccl.lab.results import telling

Content = dict[str, Any]


class Output(NamedTuple):
    """The result of a command of the lab."""

    content: Content  # printed with --json
    text: str  # printed otherwise
    failed: bool = False  # whether the exit code is 1


def names_of(settings: Iterable[Content]) -> list[str]:
    """The fields that are used to label these runs."""
    defaults = asdict(Experiment())
    return telling([{**defaults, **one} for one in settings], defaults)


def label(settings: Content, names: Iterable[str] | None = None) -> str:
    shown = settings if names is None else names
    return printable(", ".join(f"{name} {settings[name]}" for name in shown)) or "the run"


def exit_on_sigterm() -> None:
    """Lets a terminated command clean up: it stops its children and restores the terminal."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))


def terminal(stream: TextIO, width: int | None = None) -> Console:
    """Prints text as it is, because users' names may look like markup. `width` is for files."""
    width = None if stream.isatty() else width
    return Console(file=stream, width=width, markup=False, emoji=False, highlight=False)


def bars(console: Console | None = None, silent: bool = False) -> Progress:
    """Progress bars, by default on standard error. They start no thread, as runs are forked."""
    return Progress(
        TextColumn("{task.description}", markup=False), BarColumn(), MofNCompleteColumn(),
        TimeElapsedColumn(), TextColumn("left"), TimeRemainingColumn(),
        console=console or terminal(sys.stderr), disable=silent, auto_refresh=False,
    )  # fmt: skip


def show_step(bars: Progress, task: TaskID, name: str, step: int, accuracy: float) -> None:
    """With its first three arguments, this is the progress callback of a run."""
    text = name if math.isnan(accuracy) else f"{name}, accuracy {100 * accuracy:.1f} %"
    bars.update(task, completed=step, description=text, refresh=True)


def show_table(table: Table, console: Console, left: int = 1) -> None:
    """The first `left` columns are left-aligned, and the others are right-aligned."""
    rich = RichTable(title=table.title or None, caption=table.note or None)
    for k, head in enumerate(table.head):
        side: JustifyMethod = "left" if k < left else "right"
        rich.add_column(head.replace("(", "\n("), justify=side, overflow="fold")
    for row in table.rows:
        rich.add_row(*(Text(printable(cell.text), "bold red" if cell.bad else "") for cell in row))
    console.print(rich)


class SweepBar:
    """The progress of a sweep."""

    def __init__(self, plan: Plan, bars: Progress) -> None:
        runs = plan.to_run()
        self._names, self._progress = names_of(run.settings for run in plan.runs), bars
        self._steps = {run.key: 0 for run in runs}
        total = sum(run.experiment.steps for run in runs)
        self._task = self._progress.add_task("steps", total=total)
        self._ended, self._count = 0, len(runs)
        self._begun: dict[str, float] = {}

    def update(self, run: Planned, steps: int, state: str) -> None:
        self._begun.setdefault(run.key, time.monotonic())
        self._steps[run.key] = run.experiment.steps if state in ("done", "failed") else steps
        if state in ("done", "failed"):
            self._ended += 1
            seconds = time.monotonic() - self._begun[run.key]
            self._progress.console.print(
                f"{self._ended:4}/{self._count} {state} after {seconds:.1f} s: "
                f"{label(run.settings, self._names)}",
                soft_wrap=True,
            )
        self._progress.update(
            self._task, completed=sum(self._steps.values()),
            description=f"{self._ended} of {self._count} runs, steps", refresh=True,
        )  # fmt: skip
