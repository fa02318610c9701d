# SPDX-License-Identifier: MIT
"""The report's heat maps: rule by attack, and f by heterogeneity."""

from __future__ import annotations

import numpy as np
from matplotlib.figure import Figure

from byzccl._cli.views.html import Picture, literal, picture
from byzccl.lab.report.comparison import Comparison, label
from byzccl.lab.results import TASK, Mean, grouped, heterogeneity, mean_of, telling, worst_of

Cells = dict[tuple[str, str], Mean]


def heat_map(
    cells: Cells, rows: list[str], columns: list[str], axes_names: tuple[str, str]
) -> Figure:
    """Draws accuracy in percent. Cells without a run stay white."""
    width = 2.0 + max(map(len, rows)) * 0.075 + 0.95 * len(columns)
    figure = Figure(figsize=(width, 1.6 + 0.46 * len(rows)), layout="constrained")
    axes = figure.subplots()
    values = np.full((len(rows), len(columns)), np.nan)
    for (row, column), mean in cells.items():
        values[rows.index(row), columns.index(column)] = 100 * mean.value
    axes.imshow(values, cmap="cividis", vmin=0, vmax=100, aspect="auto")
    for (row, column), mean in cells.items():
        text = mean.text.replace(" ", "\n", 1)
        axes.text(
            columns.index(column), rows.index(row), text + ("*" if mean.ended_early else ""),
            ha="center", va="center", fontsize=8,
            color="white" if mean.value < 0.5 else "black",
        )  # fmt: skip
    axes.set_xticks(
        range(len(columns)), [*map(literal, columns)], rotation=30, ha="right", fontsize=8
    )
    axes.set_yticks(range(len(rows)), [*map(literal, rows)], fontsize=8)
    axes.set_ylabel(axes_names[0])
    axes.set_xlabel(axes_names[1])
    axes.set_xticks(np.arange(-0.5, len(columns)), minor=True)
    axes.set_yticks(np.arange(-0.5, len(rows)), minor=True)
    axes.grid(which="minor", color="white", linewidth=1.5)
    axes.tick_params(which="both", length=0)
    axes.spines[:].set_visible(False)
    return figure


def alt_text(cells: Cells) -> str:
    """The cells as alt text."""
    return "; ".join(f"{row}, {column}: {mean.text} %" for (row, column), mean in cells.items())


def by_attack(comparison: Comparison) -> tuple[Cells, list[str], list[str]]:
    """The cells, rows (lines) and columns (attacks). The last column is each line's worst."""
    cells: Cells = {}
    for line, results in comparison.lines().items():
        for attack, some in grouped(results, lambda r: r.attack).items():
            cells[line, attack] = mean_of(some)
        cells[line, "worst"] = worst_of(results)[1]
    return cells, list(comparison.lines()), [*comparison.attacks, "worst"]


def of_comparison(comparison: Comparison) -> Picture | None:
    """The heat map of rules by attacks; None if there is only one attack."""
    if len(comparison.attacks) < 2:
        return None
    cells, rows, columns = by_attack(comparison)
    return picture(
        heat_map(cells, rows, columns, ("", "attack")), f"Rule by attack: {comparison.title}",
        f"Accuracy in percent for each rule under each attack. {alt_text(cells)}.",
    )  # fmt: skip


def over_comparisons(comparisons: list[Comparison]) -> list[Picture]:
    """Heat maps of worst-case accuracy by f and heterogeneity: one per line, one for the best.

    Comparisons share a map if their tasks differ only in the number of Byzantine workers and the
    partition. The best line is chosen among those run under the most attacks; otherwise a line that
    was never attacked would win.
    """
    others = [name for name in TASK if name not in ("byzantine", "partition")]
    varied = telling((comparison.results[0].settings for comparison in comparisons), others)
    found = []
    groups = grouped(comparisons, lambda c: tuple(c.results[0].settings[name] for name in others))
    for several in groups.values():
        settings = [comparison.results[0].settings for comparison in several]
        fs = sorted({s["byzantine"] for s in settings})
        parts = sorted({s["partition"] for s in settings}, key=heterogeneity)
        if len(fs) < 2 and len(parts) < 2:
            continue
        maps: dict[str, Cells] = {}
        best: Cells = {}
        for comparison, s in zip(several, settings, strict=True):
            place = (f"f = {s['byzantine']}", s["partition"])
            counts = comparison.attack_counts()
            for line, results in comparison.lines().items():
                mean = worst_of(results)[1]
                maps.setdefault(line, {})[place] = mean
                if counts[line] == max(counts.values()) and (
                    place not in best or mean.value > best[place].value
                ):
                    best[place] = mean
        if len(maps) > 1:
            maps = {"the best of all": best, **maps}
        rows = [f"f = {f}" for f in reversed(fs)]
        task = f" ({label(several[0].results[0], varied)})" if varied else ""
        for line, cells in maps.items():
            if len(cells) < 2:
                continue
            found.append(picture(
                heat_map(cells, rows, parts, ("Byzantine workers", "from alike to skewed")),
                f"f by heterogeneity, under the worst attack: {line}{task}",
                f"Accuracy in percent under the worst attack for {line}. {alt_text(cells)}.",
            ))  # fmt: skip
    return found
