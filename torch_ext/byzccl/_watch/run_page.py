# SPDX-License-Identifier: MIT
"""`python -m byzccl report run.jsonl`: an HTML page that shows which ranks were bad, and when."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator
from pathlib import Path

import matplotlib
import numpy as np
from matplotlib.colors import LogNorm
from matplotlib.figure import Figure

from byzccl._inputs.user_input import open_lines
from byzccl._page import Cell, Picture, Section, Table, html, literal, picture
from byzccl._watch.run_log import Damage, Entry, entries
from byzccl._watch.run_view import RunView, far, follow

COLUMNS = 400
"""The maximum number of columns in the heat map. In a longer run several steps share one."""
FARTHEST = 100
"""The upper end of the heat map's colour scale."""


def distances(entry: Entry) -> list[float]:
    """Returns each rank's `times_farther` in a step: infinite if not finite, NaN if unmeasured."""
    return [
        math.inf if rank in entry["not_finite"] else math.nan if times is None else float(times)
        for rank, times in enumerate(entry["times_farther"])
    ]


def heat_map(view: RunView, steps: list[int], rows: list[list[float]]) -> Picture:
    """Draws ranks against steps. A column that covers several steps shows their worst value."""
    columns = min(len(steps), COLUMNS)
    worst = np.array([
        np.fmax.reduce(rows[len(rows) * k // columns : len(rows) * (k + 1) // columns])
        for k in range(columns)
    ])  # fmt: skip
    n = len(view.ranks)
    figure = Figure(figsize=(11, min(30.0, 1.6 + 0.28 * n)), layout="constrained")
    axes = figure.subplots()
    colours = matplotlib.colormaps["YlOrRd"].with_extremes(bad="white", over="black")
    image = axes.imshow(
        worst.T, cmap=colours, norm=LogNorm(1, FARTHEST), aspect="auto", interpolation="nearest",
        extent=(steps[0] - 0.5, steps[-1] + 0.5, n - 0.5, -0.5),
    )  # fmt: skip
    if n <= 64:
        names = [literal(f"{rank.machine}  {k}") for k, rank in enumerate(view.ranks)]
        axes.set_yticks(range(n), names, fontsize=8)
    axes.set_xlabel("step")
    axes.spines[:].set_visible(False)
    bar = figure.colorbar(image, extend="max", label="times farther out than most")
    bar.set_ticks([1, 3, 10, 30, FARTHEST], labels=["1", "3", "10", "30", str(FARTHEST)])
    told = "; ".join(f"rank {k}: {far(rank.farthest)}" for k, rank in enumerate(view.ranks))
    return picture(
        figure, "Outlier score of each rank",
        f"Ranks by steps, darker where a rank was farther out than most. At most {told}.",
    )  # fmt: skip


def rank_table(view: RunView) -> Table:
    steps = max(1, view.steps)
    rows = [
        [
            Cell(str(k)), Cell(rank.machine.host), Cell(rank.machine.gpu or "-"),
            Cell(rank.state or "well", bad=bool(rank.state)), Cell(far(rank.farthest)),
            Cell(str(rank.not_finite)), Cell(f"{100 * rank.excluded / steps:.1f}"),
            Cell(f"{100 * rank.flagged / steps:.1f}"), Cell(f"{1e3 * rank.waited / steps:.1f}"),
        ]
        for k, rank in enumerate(view.ranks)
    ]  # fmt: skip
    return Table(
        "Ranks",
        [view.kind, "host", "GPU", "at the end", "times farther, at most", "steps not finite",
         "left out (%)", "flagged (%)", "ms waited"], rows,
        "Left out: steps in which a rank had no weight while others did. Krum leaves out all ranks "
        "but one, so this alone is no sign of a fault. Flagged: steps in which guarded_mean or "
        "clipped_mean treated it as an outlier. Waited: by rank 0 for this rank, a step.",
    )  # fmt: skip


def report(log: Path, out: Path, as_json: bool) -> int:
    """Writes the page of the newest run in the log, and prints a summary.

    Raises ValueError if that run has no step, or if `out` is the log itself.
    """
    if out.exists() and out.samefile(log):
        raise ValueError(f"the page would replace the log {log}: give another --out")
    damage = Damage()
    steps: list[int] = []
    rows: list[list[float]] = []

    def noted(found: Iterable[Entry]) -> Iterator[Entry]:
        started = False
        for entry in found:
            yield entry  # follow() checks it first
            if entry["event"] == "start":
                started = True
                steps.clear()
                rows.clear()
            elif entry["event"] == "step" and started:
                steps.append(entry["step"])
                rows.append(distances(entry))

    with open_lines(log) as file:
        view = follow(noted(entries(file, damage)))
    if view is None:
        raise ValueError(f"{log} has no step of a run: a log has one JSON object in each line")
    if not steps:
        raise ValueError(f"the newest run in {log} has no step yet")
    measured = not np.isnan(rows).all()
    said = [[Cell(line)] for line in view.said]
    sections = [
        Section(
            "Heat map", [heat_map(view, steps, rows)] if measured else [],
            f"Black: {FARTHEST} times or more, or not finite. White: not measured.",
        ),
        Section("Suspects", [Table("When ranks became suspects", ["event"], said)] if said else []),
        Section("Ranks", [rank_table(view)]),
    ]  # fmt: skip
    sentences = [
        f"{view.title}, steps {steps[0]} to {steps[-1]}.",
        f"Ranks that became suspects: {len(said)}. The policy was {view.policy}.",
    ]
    if damage.count:
        sentences.append(damage.sentence())
    if not view.enforced:
        sentences.append("The result was the plain mean. This page says what the rule would do.")
    if view.exceeded:
        sentences.append(f"Too many suspects in {view.exceeded}.")
    if not measured:
        sentences.append(f"{view.rule} measured no distances between ranks: no outlier is named.")
    text = html(f"byzccl: {log.name}", sentences, sections)
    out.write_text(text, encoding="utf-8", errors="backslashreplace")
    content = {"page": str(out), "steps": len(steps), "suspects": view.said, **damage.content()}
    print(json.dumps(content) if as_json else f"{len(steps)} steps: {out}")
    if damage.count and not as_json:
        print(damage.sentence())
    return 0
