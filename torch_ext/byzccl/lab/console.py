# SPDX-License-Identifier: MIT
"""The output of the lab's commands: JSON content, text, and progress bars."""

from __future__ import annotations

import math
import signal
import sys
import time
from collections.abc import Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Any, TextIO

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

from byzccl._inputs.user_input import printable
from byzccl._page import Cell, Table
from byzccl.lab.experiment import Experiment
from byzccl.lab.plan import DONE, Plan, Planned
from byzccl.lab.results import telling
from byzccl.lab.store import Row, Store

Content = dict[str, Any]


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
        self._steps[run.key] = run.experiment.steps if state in (DONE, "failed") else steps
        if state in (DONE, "failed"):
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


def outcome(content: Content, out: Path) -> str:
    """A summary of one run in a few lines."""
    lines = [
        f"{content['system']} ({content['engine']}), {content['rule']} against "
        f"{content['attack']}: accuracy {100 * (content['accuracy'] or 0):.1f} % after "
        f"{content['seconds']:.1f} s, {content['bytes_sent'] / 1e6:.1f} MB sent"
    ]
    if content["spread"]:
        lines.append(f"largest distance of two honest models at the end: {content['spread'][-1]}")
    lines += content.get("notes", [])
    if content.get("failed"):
        lines.append(f"ended early: {content['failed']}")
    return "\n".join([*lines, f"kept in {out}"])


def brief(row: Row, names: list[str]) -> Content:
    found = row.outcome or {}
    return {
        "key": row.key, "state": row.state, "settings": {k: row.settings.get(k) for k in names},
        "accuracy": found.get("accuracy"), "seconds": found.get("seconds"),
        "failed": found.get("failed") or first_line(row.error), "attempts": row.attempts,
    }  # fmt: skip


def first_line(text: str | None) -> str | None:
    return text.partition("\n")[0] if text else None


def refused_ones(plan: Plan) -> list[Content]:
    refused = [asdict(one.experiment) for one in plan.refused]
    names = names_of([*refused, *(run.settings for run in plan.runs)])
    return [
        {"settings": {name: settings[name] for name in names}, "why": one.why}
        for one, settings in zip(plan.refused, refused, strict=True)
    ]


def swept(plan: Plan, store: Store) -> Content:
    names = names_of(run.settings for run in plan.runs)
    runs = [brief(row, names) for run in plan.runs if (row := store.row(run.key)) is not None]
    return {
        "runs": runs,
        "done": sum(run["state"] == "done" for run in runs),
        "failed": sum(run["state"] != "done" for run in runs),
        "done_before": sum(run.why == DONE for run in plan.runs),
        "refused": refused_ones(plan),
    }


def swept_text(content: Content, out: Path) -> str:
    lines = [
        f"{content['done']} runs done, {content['done_before']} of them before; "
        f"{content['failed']} failed. lab report --out {out} makes a page of all results there."
    ]
    failed = [one for one in content["runs"] if one["state"] != "done"]
    lines += [f"failed: {label(one['settings'])}: {one['failed']}" for one in failed]
    return "\n".join(lines + refused_text(content))


def refused_text(content: Content) -> list[str]:
    return [f"not possible: {label(one['settings'])}: {one['why']}" for one in content["refused"]]


def planned(plan: Plan) -> Content:
    names = names_of(run.settings for run in plan.runs)
    runs = [
        {"key": run.key, "why": run.why, "settings": {k: run.settings[k] for k in names}}
        for run in plan.runs
    ]
    return {"runs": runs, "to_run": len(plan.to_run()), "refused": refused_ones(plan)}


def planned_text(content: Content) -> str:
    lines = [f"{one['why']}: {label(one['settings'])}" for one in content["runs"]]
    count = len(content["runs"])
    lines += refused_text(content)
    return "\n".join([*lines, f"{content['to_run']} of {count} runs would run"])


def listed(store: Store) -> Content:
    rows = store.rows(curves=False)
    names = names_of(row.settings for row in rows)
    for must in ("system", "rule", "attack"):
        if rows and must not in names:
            names.insert(0, must)
    runs = []
    for row in rows:
        state = "running" if row.state == "begun" and store.running(row) else row.state
        runs.append({**brief(row, names), "code": row.code,
                     "state": "interrupted" if state == "begun" else state})  # fmt: skip
    return {"runs": runs}


def show_list(content: Content) -> None:
    names, rows = list(content["runs"][0]["settings"]) if content["runs"] else [], []
    for one in content["runs"]:
        accuracy, seconds = one["accuracy"], one["seconds"]
        texts = [
            one["key"], one["state"], *map(str, one["settings"].values()),
            "-" if accuracy is None else f"{100 * accuracy:.1f} %",
            "-" if seconds is None else f"{seconds:.1f}",
        ]  # fmt: skip
        rows.append([*map(Cell, texts)])
    table = Table("", ["key", "state", *names, "accuracy", "seconds"], rows)
    show_table(table, terminal(sys.stdout, 140), left=2 + len(names))
