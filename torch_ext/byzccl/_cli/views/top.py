# SPDX-License-Identifier: MIT
"""`python -m byzccl top run.jsonl`: a live terminal view of bad ranks and stragglers."""

from __future__ import annotations

import json
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from byzccl._base.user_input import printable
from byzccl._cli.views.answer import answer, state_of
from byzccl._cli.views.entries import Damage
from byzccl._cli.views.files import RunFiles
from byzccl._cli.views.run_view import RunView, far

REFRESH = 0.5
"""The refresh interval in seconds."""
LINES = 5
_MEASUREMENTS = "times_farther", "farthest", "not_finite", "excluded", "flagged", "waited"


def plain(text: str, style: str = "") -> Text:
    """Each rank states its own host name, so neither rich nor the terminal may interpret it."""
    return Text(printable(text), style=style)


def table(view: RunView, most: int | None = None) -> Table:
    shown = Table(box=None, pad_edge=False, collapse_padding=True)
    shown.add_column(plain(str(view.kind)), justify="right")
    shown.add_column("machine", overflow="fold")
    shown.add_column("state", no_wrap=True)
    heads = ("times farther", "at most", "not finite", "excluded", "altered", "ms waited")
    for head in heads if view.steps else ():
        shown.add_column(head.replace(" ", "\n"), justify="right", no_wrap=True)
    for k, rank in view.worst_first()[:most]:
        numbers = [
            far(rank.times_farther), far(rank.farthest), str(rank.not_finite),
            f"{100 * rank.excluded / view.steps:.0f} %", f"{100 * rank.flagged / view.steps:.0f} %",
            f"{1e3 * rank.waited / view.steps:.1f}",
        ] if view.steps else []  # fmt: skip
        if not view.is_measured(k):
            numbers = ["-"] * len(numbers)
        style = "bold red" if rank.mark else None
        shown.add_row(str(k), plain(str(rank.machine)), plain(rank.mark), *numbers, style=style)
    return shown


def screen(view: RunView | None, path: Path, damage: Damage, height: int | None = None) -> Group:
    """The terminal may cut off the end, so the answer and the worst ranks come first.

    Rich lays out all that it is given, so ranks beyond the terminal's `height` are left out.
    """
    if view is None:
        return Group(plain(f"{path} has no step yet"))
    lines = []
    for notice in answer(view):
        lines.append(plain(notice.title, "bold red" if notice.bad else "bold"))
        lines += [plain(f"  {line}") for line in notice.lines]
    if damage.count:
        lines.append(plain(damage.sentence(), style="yellow"))
    pace = f", {view.pace:.1f} steps/s" if view.steps and view.life.state() == "running" else ""
    head = plain(f"{view.title}, step {view.step}{pace}. {state_of(view)}", style="bold")
    events = [
        plain(f"run {each.run}, " * (each.run != view.run) + f"step {each.step}: {each.said}")
        for each in view.history[-LINES:]
    ]
    note = [plain(view.unmeasured)] if view.unmeasured else []
    return Group(*lines, "", head, *note, table(view, height), *events)


def content(view: RunView) -> dict[str, Any]:
    """Returns the view as data, for --json."""
    ranks = [
        {"rank": k, **vars(rank), "state": rank.state, "machine": rank.machine._asdict()}
        | dict.fromkeys(() if view.is_measured(k) else _MEASUREMENTS)
        for k, rank in enumerate(view.ranks)
    ]
    return {
        "rule": view.rule, "step": view.step, "steps_per_second": view.pace, "ranks": ranks,
        "said": view.said, "kind": view.kind, "enforced": view.enforced,
        "answer": list(map(asdict, answer(view))), "last_clean_step": view.last_clean_step,
        "faults": [vars(each) | {"machine": each.machine._asdict()} for each in view.faults],
        "metrics": view.job_metrics(), "last_clean_time": view.last_clean_time,
        "collectives": list(map(asdict, view.collectives)),
        "last_clean_optimizer_step": view.last_clean_optimizer_step,
        "alarms": list(map(asdict, view.alarms.values())), **view.life.content(),
    }  # fmt: skip


def show(path: Path, once: bool, as_json: bool, silent_after: float | None = None) -> int:
    """Shows the log live until interrupted; only once with `once`, `as_json` or no terminal."""
    files = RunFiles(path, silent_after)
    view, damage = files.view(), files.damage
    if as_json:
        print(json.dumps(content(view) | damage.content() if view else None))
        return 0
    console = Console()
    if once or not console.is_terminal:
        console.print(screen(view, path, damage))
        return 0
    first = screen(view, path, damage, console.height)
    with Live(first, console=console, auto_refresh=False, screen=True) as live:
        while True:
            time.sleep(REFRESH)
            view = files.view()
            live.update(screen(view, path, damage, console.height), refresh=True)
