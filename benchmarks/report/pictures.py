# SPDX-License-Identifier: MIT
"""Draws the pictures of docs/results."""

from __future__ import annotations

from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from benchmarks.harness.results import Row, where
from benchmarks.report.summaries import PLAIN, ROBUST, defences, descriptions

Spans = list[tuple[str, int, float, float]]

# The colours are in legend order, and safe for colour-blind readers (Okabe and Ito).
_COLOURS = {
    "forward": "#bbbbbb",
    "backward": "#777777",
    "headers": "#d9c9e8",
    "exchange": "#56b4e9",
    "distances": "#009e73",
    "select": "#cc79a7",
    "combine": "#e69f00",
    "gather": "#0072b2",
}
# A rank's threads, from the top: training, the communicator's worker, the distance computation.
_LANES = {"forward": 0, "backward": 0, "distances": 2}
_LANE = 1.0
_RANK = 3.6


def _timeline(axes: Axes, ranks: list[Spans], title: str) -> None:
    start = min(begin for spans in ranks for _, _, begin, _ in spans)
    for rank, spans in enumerate(ranks):
        for phase, add, begin, end in spans:
            y = rank * _RANK + _LANES.get(phase, 1) * _LANE
            left, width = 1e3 * (begin - start), 1e3 * (end - begin)
            tall = 0.9 if phase != "gather" else 0.45
            axes.barh(y, width, tall, left, color=_COLOURS[phase], edgecolor="white", lw=0.4)
            longest = max(to - since for *which, since, to in spans if which == [phase, add])
            if phase == "exchange" and end - begin == longest:
                axes.text(left + width / 2, y, str(add), ha="center", va="center", size=7)
    middles = [rank * _RANK + _LANE for rank in range(len(ranks))]
    axes.set_yticks(middles, [f"rank {rank}" for rank in range(len(ranks))])
    axes.invert_yaxis()
    axes.set_title(title, loc="left", size=10)
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(left=False)
    axes.grid(axis="x", color="#eeeeee")
    axes.set_axisbelow(True)


def draw_trace(rows: list[Row], path: Path) -> None:
    """Draws the phases of each rank's threads, with one panel per rule on a shared time axis."""
    n = rows[0]["ranks"]
    figure = Figure(figsize=(11, 1.2 + len(rows) * (0.5 + 0.5 * n)), layout="constrained")
    panels = figure.subplots(len(rows), sharex=True, squeeze=False)
    for axes, row in zip(panels[:, 0], rows, strict=True):
        _timeline(axes, row["spans"], row["variant"])
    panels[-1, 0].set_xlabel("milliseconds")
    figure.suptitle(
        f"One step of robust DDP: {n} ranks, {rows[0]['megabytes']:g} MB of gradient."
        " Numbers are buckets; headers also wait for the other ranks.",
        x=0.01,
        ha="left",
        size=11,
    )
    patches = [Patch(color=colour, label=name) for name, colour in _COLOURS.items()]
    figure.legend(handles=patches, loc="outside lower center", ncols=len(patches), frameon=False)
    figure.savefig(path, dpi=110)


def draw_faults(rows: list[Row], path: Path) -> None:
    """Draws each fault of the case gpt_faults: the loss, and the step at which it was named."""
    faults, steps = descriptions(rows), rows[0]["steps"]
    figure = Figure(figsize=(11.5, 5.5), layout="constrained")
    losses, names = figure.subplots(1, 2, sharey=True, width_ratios=(1, 1))
    runs = {
        rule: [where(rows, variant=fault, rule=rule)[0] for fault in faults]
        for rule in (PLAIN, ROBUST)
    }
    for rule, label, color, marker, offset in (
        (PLAIN, "plain DDP with clipping", "#d55e00", "X", -0.14),
        (ROBUST, "the same with byzccl", "#0072b2", "o", 0.14),
    ):
        lines = [line + offset for line in range(len(faults))]
        losses.scatter(
            [run.get("worst_replica_loss", run["loss"]) for run in runs[rule]],
            lines,
            color=color,
            marker=marker,
            lw=0,
            label=label,
        )
    losses.axvline(runs[PLAIN][0]["loss"], color="#777777", lw=0.8, ls="--")
    losses.set_yticks(range(len(faults)), list(faults.values()))
    losses.set_ylim(len(faults) - 0.5, -0.5)
    losses.set_xlabel("validation loss in nats per byte (lower is better)")
    losses.legend(loc="center right")
    for line, run in enumerate(runs[ROBUST]):
        step = run.get("named_at", steps // 2)
        text = "step {named_at}, {named_by}".format(**run) if "named_at" in run else "not found"
        if "named_at" in run:
            names.plot([steps // 2, step], [line, line], color="#0072b2", marker="o", markevery=[1])
        color = "black" if "named_at" in run else "#777777"
        names.annotate(
            text, (step, line), (8, 0), textcoords="offset points", va="center", color=color
        )
    names.set_xlim(steps // 2 - 5, steps)
    names.set_xlabel("the step at which byzccl identified the fault")
    for axes in (losses, names):
        for line in range(0, len(faults), 2):
            axes.axhspan(line - 0.5, line + 0.5, color="#f2f2f2", zorder=0)
        axes.spines[["top", "right", "left"]].set_visible(False)
        axes.tick_params(left=False)
    figure.suptitle(f"A small GPT in which one of four ranks is faulty after step {steps // 2}")
    figure.savefig(path, dpi=100)


def draw_defences(rows: list[Row], path: Path) -> None:
    """Draws the accuracy of each defence in the recipe resist, unattacked and at its worst."""
    rows = defences(rows)
    labels = list(dict.fromkeys(row["label"] for row in rows))
    figure = Figure(figsize=(10, 4.2), layout="constrained")
    healthy, attacked = figure.subplots(1, 2, sharex=True, sharey=True)
    for line, label in enumerate(labels):
        clean, *attacks = where(rows, label=label)
        worst = min(attacks, key=lambda row: row["percent"])
        colour = "#0072b2" if clean["history"] else "#e69f00"
        for axes, row in ((healthy, clean), (attacked, worst)):
            bar = axes.barh(line, row["percent"], 0.7, xerr=row["sd"], color=colour)
            axes.bar_label(bar, fmt="%.1f", padding=4)
    healthy.set_yticks(range(len(labels)), [label.strip("`") for label in labels])
    healthy.invert_yaxis()
    for axes, title in ((healthy, "Without an attack"), (attacked, "Under its worst attack")):
        axes.set_title(title, loc="left")
        axes.set_xlim(0, 100)
        axes.set_xlabel("test accuracy in percent (± standard deviation)")
        axes.spines[["top", "right", "left"]].set_visible(False)
        axes.tick_params(left=False)
    figure.suptitle("A CNN in a ring of 11 ranks, of which 2 attack. Blue uses the history filter.")
    figure.savefig(path, dpi=100)
