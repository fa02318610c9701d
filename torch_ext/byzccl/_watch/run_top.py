# SPDX-License-Identifier: MIT
"""`python -m byzccl top run.jsonl`: a live terminal view of bad ranks and stragglers."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from byzccl._inputs.user_input import open_lines, printable
from byzccl._watch.run_log import Damage, entries
from byzccl._watch.run_view import RunView, far, follow

REFRESH = 0.5
"""The refresh interval in seconds."""
LINES = 8


def plain(text: str, style: str = "") -> Text:
    """Each rank states its own host name, so neither rich nor the terminal may interpret it."""
    return Text(printable(text), style=style)


def table(view: RunView) -> Table:
    shown = Table(box=None, pad_edge=False)
    shown.add_column(plain(str(view.kind)), justify="right")
    shown.add_column("machine")
    for head in ("times farther", "at most", "not finite", "left out", "flagged", "ms waited"):
        shown.add_column(head, justify="right", min_width=5)
    shown.add_column("", no_wrap=True)
    steps = max(1, view.steps)
    for k, rank in enumerate(view.ranks):
        shown.add_row(
            str(k), plain(str(rank.machine)), far(rank.times_farther), far(rank.farthest),
            str(rank.not_finite), f"{100 * rank.excluded / steps:.0f} %",
            f"{100 * rank.flagged / steps:.0f} %", f"{1e3 * rank.waited / steps:.1f}",
            plain(rank.state),
            style="bold red" if rank.state else None,
        )  # fmt: skip
    return shown


def screen(view: RunView | None, path: Path, damage: Damage) -> Group:
    if view is None:
        return Group(plain(f"{path} has no step yet"))
    head = f"{view.title}, step {view.step}, {view.pace:.1f} steps/s"
    lines = [plain(line) for line in (*view.said[-LINES:], view.exceeded) if line]
    # The notice precedes the table, which may be taller than the terminal.
    notice = [plain(damage.sentence(), style="yellow")] if damage.count else []
    return Group(plain(head, style="bold"), *notice, table(view), *lines)


def content(view: RunView) -> dict[str, Any]:
    """Returns the view as data, for --json."""
    ranks = [
        {"rank": k, **vars(rank), "machine": rank.machine._asdict()}
        for k, rank in enumerate(view.ranks)
    ]
    return {
        "rule": view.rule, "step": view.step, "steps_per_second": view.pace, "ranks": ranks,
        "said": view.said, "kind": view.kind, "enforced": view.enforced,
    }  # fmt: skip


def show(path: Path, once: bool, as_json: bool) -> int:
    """Shows the log live until interrupted; only once with `once`, `as_json` or no terminal."""
    damage = Damage()
    with open_lines(path) as file:
        view = follow(entries(file, damage))
        if view is None and file.seekable() and file.tell() > 0:
            raise ValueError(f"{path} is no run log, which has one JSON object in each line")
        if as_json:
            print(json.dumps(content(view) | damage.content() if view else None))
            return 0
        console = Console()
        if once or not console.is_terminal:
            console.print(screen(view, path, damage))
            return 0
        first = screen(view, path, damage)
        with Live(first, console=console, auto_refresh=False, screen=True) as live:
            while True:
                time.sleep(REFRESH)
                view = follow(entries(file, damage), view)
                live.update(screen(view, path, damage), refresh=True)
