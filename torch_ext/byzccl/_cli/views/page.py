# SPDX-License-Identifier: MIT
"""`python -m byzccl report run.jsonl`: an HTML page that shows which ranks were bad, and when."""

from __future__ import annotations

import json
import math
import re
from dataclasses import asdict
from pathlib import Path

import matplotlib
import numpy as np
from matplotlib.colors import LogNorm
from matplotlib.figure import Figure
from numpy.typing import NDArray

from byzccl import _C
from byzccl._base.user_input import printable
from byzccl._cli.views.answer import answer, remarks, state_of
from byzccl._cli.views.files import RunFiles
from byzccl._cli.views.html import Cell, Notice, Picture, Section, Table, html, literal, picture
from byzccl._cli.views.run_view import RunView, far
from byzccl._monitor.checkpoints import Checkpoint, checkpoints_in

COLUMNS = 400
"""The maximum number of columns in the heat map. In a longer run several steps share one."""
FARTHEST = 100
"""The upper end of the heat map's colour scale."""
ROWS = 32
"""The heat map shows this many of the worst ranks."""
EVENTS = 500
"""The history shows this many of the newest events."""


class Run:
    """Keeps each rank's largest `times_farther` in each column of the heat map."""

    def __init__(self, view: RunView, first: int) -> None:
        self.view, self.first, self.last = view, first, first
        self._worst = np.full((COLUMNS, len(view.ranks)), np.nan, np.float32)
        self._steps, self._width = 0, 1

    def add(self, steps: _C.StepFold) -> None:
        self.last = steps.last_step
        scores = np.frombuffer(steps.scores()).reshape(-1, len(steps.last_scores))
        while len(scores):
            if self._steps == COLUMNS * self._width:
                self._worst[: COLUMNS // 2] = np.fmax(self._worst[::2], self._worst[1::2])
                self._worst[COLUMNS // 2 :] = np.nan
                self._width *= 2
            count = min(len(scores), self._width - self._steps % self._width)
            column = self._worst[self._steps // self._width, :: self.view.subgroups]
            np.fmax(column, np.fmax.reduce(scores[:count]).astype(np.float32), out=column)
            self._steps += count
            scores = scores[count:]

    def columns(self) -> NDArray[np.float32]:
        """Returns [columns, ranks]: infinity for a non-finite gradient, and NaN if unmeasured."""
        return self._worst[: math.ceil(self._steps / self._width)]


def heat_map(run: Run) -> Picture:
    """Draws ranks against steps. A column that covers several steps shows their worst value."""
    view, steps, worst = run.view, (run.first, run.last), run.columns()
    measured = [(k, rank) for k, rank in view.worst_first() if view.is_measured(k)]
    shown = dict(measured[:ROWS])
    n = len(shown)
    worst = worst[:, list(shown)].clip(1, 2 * FARTHEST)  # matplotlib would mask 0 and infinity.
    figure = Figure(figsize=(11, 1.9 + 0.2 * n), layout="constrained")
    axes = figure.subplots()
    colours = matplotlib.colormaps["YlOrRd"].with_extremes(bad="white", over="black")
    image = axes.imshow(
        worst.T, cmap=colours, norm=LogNorm(1, FARTHEST), aspect="auto", interpolation="nearest",
        extent=(steps[0] - 0.5, steps[-1] + 0.5, n - 0.5, -0.5),
        interpolation_stage="data",  # Resampling the colours of narrow columns takes more memory.
    )  # fmt: skip
    for place, rank in enumerate(shown.values()):
        if rank.verdict == "device" and rank.verdict_step is not None:
            since = min(max(rank.verdict_step, steps[0]), steps[-1])
            axes.barh(place, steps[-1] + 1 - since, 1, since - 0.5, color="#0072B2")
    names = [literal(f"{rank.machine}  {k}") for k, rank in shown.items()]
    axes.set_yticks(range(n), names, fontsize=8)
    axes.set_xlabel("step")
    axes.spines[:].set_visible(False)
    bar = figure.colorbar(image, extend="max", label="times farther out than most")
    bar.set_ticks([1, 3, 10, 30, FARTHEST], labels=["1", "3", "10", "30", str(FARTHEST)])
    told = "; ".join(f"rank {k}: {far(rank.farthest)}" for k, rank in shown.items())
    which = "each rank" if n == len(measured) else f"the worst {n} of {len(measured)} ranks"
    if view.subgroups > 1:
        which += " of the first subgroup"
    return picture(
        figure, f"Outlier score of {which} in run {view.run}",
        f"Ranks by steps, darker where a rank was farther out than most. At most {told}.",
    )  # fmt: skip


def _numbers(view: RunView, row: int) -> list[str]:
    rank, steps = view.ranks[row], max(1, view.steps)
    shares = (f"{100 * count / steps:.1f}" for count in (rank.excluded, rank.flagged))
    numbers = [
        far(rank.farthest),
        str(rank.not_finite),
        *shares,
        f"{1e3 * rank.waited / steps:.1f}",
    ]
    return numbers if view.is_measured(row) else ["-"] * len(numbers)


def rank_table(view: RunView) -> Table:
    rows = [
        [
            Cell(str(k)), Cell(rank.machine.host), Cell(rank.machine.gpu or "-"),
            Cell(rank.mark or "well", bad=bool(rank.mark)), *map(Cell, _numbers(view, k)),
        ]
        for k, rank in view.worst_first()
    ]  # fmt: skip
    title, head = f"Run {view.run}, the worst first", [view.kind, "host", "GPU", "at the end"]
    if not view.steps:
        return Table(title, head, [row[: len(head)] for row in rows])
    return Table(
        title,
        [*head, "times farther, at most", "steps not finite",
         "excluded (%)", "altered (%)", "ms waited"], rows,
        "Excluded: steps in which a rank had no weight while others did. Krum excludes all ranks "
        "but one, so this alone is no sign of a fault. Altered: steps in which guarded_mean or "
        "clipped_mean treated it as an outlier. Waited: by rank 0 for this rank, a step.",
    )  # fmt: skip


def history_table(view: RunView) -> Table:
    rows = [
        [
            Cell(_C.date_of(each.time)),
            Cell(str(each.run)),
            Cell(str(each.step), bad=each.is_alarm),
            Cell(each.said, is_prose=True),
        ]
        for each in view.history[-EVENTS:]
    ]
    title = "Events" if len(rows) == len(view.history) else f"The last {EVENTS} events"
    return Table(
        f"{title} of all runs", ["time", "run", "step", "event"], rows, "A red step marks an alarm."
    )


def checkpoint_table(found: list[Checkpoint]) -> Table:
    rows = [
        [Cell(str(path)), Cell(_C.date_of(time)), Cell(status, bad=status == "may be damaged")]
        for path, time, status in found
    ]
    return Table("The newest first", ["checkpoint", "saved", "status"], rows)


def checkpoint_notice(folder: Path, found: list[Checkpoint], clean: Checkpoint | None) -> Notice:
    if not found:
        return Notice(f"No checkpoint was found in {folder}", ["Give their names with --pattern."])
    newer = found if clean is None else found[: found.index(clean)]
    lines = [] if clean is None else [f"It was saved at {_C.date_of(clean.time)}."]
    if damaged := sum(each.status == "may be damaged" for each in newer):
        lines.append(f"{damaged} of the {'newer ' * bool(clean)}checkpoints may be damaged.")
    if unchecked := [each.path for each in newer if each.status == "unchecked"]:
        lines.append(f"Nothing is known against {unchecked[0]}, but no check covers it.")
    if clean is None:
        return Notice(f"No checkpoint in {folder} is known to be clean", lines, bad=not unchecked)
    return Notice(f"Newest clean checkpoint: {clean.path}", lines)


def log_in(folder: Path) -> Path:
    """Returns the run log of a job's folder. Raises ValueError."""
    logs = [x for x in folder.glob("*.jsonl") if not re.search(r"\.(model|rank)\d+$", x.stem)]
    if len(logs) != 1:
        raise ValueError(
            f"{folder} is a directory with {len(logs)} files *.jsonl: give the run log, and the "
            "directory as --checkpoints"
        )
    return logs[0]


def read(files: RunFiles) -> tuple[RunView | None, list[Run]]:
    """Returns the view, with the steps of the newest run and of the last one with a fault."""
    runs: dict[Path, list[Run]] = {}

    def keep(view: RunView, steps: _C.StepFold) -> None:
        own = runs.setdefault(view.log, [])
        if not own or (own[-1].view is not view and own[-1].view.run <= view.run):
            faulty = {fault.run for fault in view.faults if fault.run != view.run}
            own[:] = [*[x for x in own if x.view.run in faulty][-1:], Run(view, steps.first_step)]
        if own[-1].view is view:  # An earlier run may still be writing.
            own[-1].add(steps)

    with np.errstate(over="ignore"):  # A value beyond float32 is drawn like infinity.
        view = files.view(keep)
    return view, [] if view is None else runs.get(view.log, [])


def report(
    log: Path,
    out: Path | None,
    as_json: bool,
    folder: Path | None = None,
    pattern: str | None = None,
    silent_after: float | None = None,
    fails_on_alarm: bool = False,
) -> int:
    """Writes the page of the log and of the checkpoints in `folder`, and prints a summary.

    `log` may be a folder with both. Raises ValueError if there is nothing to show, or if `out` is
    the log itself.
    """
    if log.is_dir():
        log, folder = log_in(log), folder or log
    if pattern is not None and folder is None:
        raise ValueError("--pattern needs --checkpoints")
    out = out or log.with_suffix(".html")
    if out.exists() and out.samefile(log):
        raise ValueError(f"the page would replace the log {log}: give another --out")
    files = RunFiles(log, silent_after)
    (view, runs), damage = read(files), files.damage
    if view is None:
        raise ValueError(f"{log} has no step of a run: a log has one JSON object in each line")
    notices = answer(view)
    has_alarm = any(notice.bad for notice in notices)
    if view.first_step is None and not (view.faults or has_alarm):
        raise ValueError(f"the newest run in {log} has no step yet")
    measured = [run for run in runs if not np.isnan(run.columns()).all()]
    found = [] if folder is None else checkpoints_in(folder, pattern, files.reader)
    clean = next((each for each in found if each.status == "clean"), None)
    chosen = [] if folder is None else [checkpoint_notice(folder, found, clean)]
    sections = [
        Section("Checkpoints", [checkpoint_table(found)] if found else []),
        Section("History", [history_table(view)] if view.history else []),
        Section(
            "Heat map", [heat_map(run) for run in measured],
            f"Black: {FARTHEST} times or more, or not finite. Blue: confirmed as faulty. "
            "White: not measured.",
        ),
        Section("Ranks", [rank_table(view)]),
    ]  # fmt: skip
    span = "no step yet" if view.first_step is None else f"steps {view.first_step} to {view.step}"
    sentences = [f"Run {view.run}: {view.title}, {span}.", state_of(view)]
    if view.steps:
        count = len(view.suspected)
        sentences.append(f"The number of suspects was {count}. The policy was {view.policy}.")
    if not view.is_whole:
        sentences.append("The log lacks the beginning of this run.")
    if damage.count:
        sentences.append(damage.sentence())
    if view.unmeasured:
        sentences.append(view.unmeasured)
    if not view.enforced:
        sentences.append("The result was the plain mean. This page says what the rule would do.")
    if view.steps and not any(run.view is view for run in measured):
        sentences.append(f"{view.rule} measured no distances between ranks: no outlier is named.")
    shown = [notice for notice in notices if notice.bad] or notices[:1]
    notices += chosen
    status = int(fails_on_alarm and has_alarm)
    text = html(f"byzccl: {log.name}", sentences, sections, notices)
    out.write_text(text, encoding="utf-8", errors="backslashreplace")
    if as_json:
        content = {"page": str(out), "steps": view.steps, "suspects": view.said}
        content |= view.life.content()
        if folder is not None:
            content["newest_clean_checkpoint"] = None if clean is None else str(clean.path)
            content["checkpoints"] = [each._asdict() | {"path": str(each.path)} for each in found]
        print(json.dumps({**content, **damage.content(), "answer": list(map(asdict, notices))}))
        return status
    for notice in *shown, *remarks(view), *chosen:
        print(*map(printable, (notice.title, *notice.lines)), sep="\n  ")
    print(state_of(view))
    print(f"{view.steps} steps: {out}" if view.steps else f"{span}: {out}")
    if damage.count:
        print(damage.sentence())
    return status
