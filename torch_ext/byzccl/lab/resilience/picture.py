# SPDX-License-Identifier: MIT
"""The matrix at one size as a heat map: rules by kinds of attacks."""

from __future__ import annotations

from pathlib import Path

import matplotlib
import numpy as np
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.figure import Figure

from byzccl.lab.resilience.matrix import Cell
from byzccl.lab.resilience.tables import distances_by_kind, number

COLOURS = ("#f3f7fb", "#a9cbe6", "#3f7fb8", "#173a63")
BEYOND, INK = "#a4243b", "#1b2733"
MOST = 2.0
"""All distances above this value share one colour."""


def draw(cells: list[Cell], path: Path) -> None:
    """Writes the heat map of cells that share n and f, with the most resilient rule first."""
    kinds, rows = distances_by_kind(cells)
    rows = {rule: [*row, max(row)] for rule, row in sorted(rows.items(), key=lambda r: max(r[1]))}
    values = np.array(list(rows.values()))

    figure = Figure(figsize=(2.9 + 0.46 * len(kinds), 1.8 + 0.28 * len(rows)), layout="constrained")
    axes = figure.subplots()
    colours = LinearSegmentedColormap.from_list("spreads", COLOURS).with_extremes(over=BEYOND)
    shown = axes.imshow(
        np.minimum(values, 2 * MOST), cmap=colours, vmin=0, vmax=MOST, aspect="auto"
    )
    for (row, column), value in np.ndenumerate(values):
        axes.text(
            column, row, shown_as(value), ha="center", va="center", fontsize=9,
            color="white" if value > 0.7 * MOST else INK,
            weight="bold" if column == len(kinds) else "normal",
        )  # fmt: skip
    axes.set_xticks(range(len(kinds) + 1), [*kinds, "worst"], rotation=40, ha="left", fontsize=9)
    axes.set_yticks(range(len(rows)), list(rows), fontsize=9, family="monospace")
    axes.xaxis.tick_top()
    axes.set_xticks(np.arange(0.5, len(kinds)), minor=True)
    axes.set_yticks(np.arange(0.5, len(rows) - 1), minor=True)
    axes.grid(which="minor", color="white", linewidth=1.5)
    axes.axvline(len(kinds) - 0.5, color="white", linewidth=6)
    axes.tick_params(which="both", length=0, labelcolor=INK)
    axes.spines[:].set_visible(False)
    bar = figure.colorbar(
        shown, ax=axes, extend="max", location="bottom", shrink=0.4, aspect=28, pad=0.02
    )
    bar.set_label("distance from the honest mean, in spreads", fontsize=9, color=INK)
    bar.set_ticks([0, 0.5, 1, 1.5, 2])
    bar.ax.tick_params(labelsize=8.5, labelcolor=INK, length=0)
    bar.outline.set_visible(False)
    # The same cells give the same file.
    with matplotlib.rc_context({"svg.hashsalt": "byzccl"}):
        figure.savefig(path, dpi=150, metadata={"Date": None} if path.suffix == ".svg" else None)


def shown_as(value: float) -> str:
    text = number(value)
    return f"$10^{{{text[3:]}}}$" if text.startswith("10^") else text
