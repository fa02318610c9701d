# SPDX-License-Identifier: MIT
"""The report's plots: accuracy, spread, and the worst attack of each line."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from byzccl._cli.views.html import Picture, literal, picture
from byzccl.lab.report.comparison import Comparison
from byzccl.lab.results import Mean, Result, attack_label, worst_of
from byzccl.lab.style import COLOURS, MARKERS

Points = Sequence[tuple[float, float | None]]
"""The (x, y) pairs of one curve. None is what JSON has for a number that is not finite."""
Curves = Mapping[str, Sequence[Points]]
"""The curves of each line, one for each seed."""
Styles = Mapping[str, Mapping[str, Any]]


def styles(lines: list[str]) -> dict[str, dict[str, object]]:
    """A colour and a marker for each line. When the colours repeat, the dash pattern changes."""
    dashes = ("-", (0, (4, 2)), (0, (1, 1.5)), (0, (5, 1, 1, 1)))
    return {
        line: {
            "color": COLOURS[k % len(COLOURS)],
            "marker": MARKERS[k % len(MARKERS)],
            "linestyle": dashes[k // len(COLOURS) % len(dashes)],
            "linewidth": 1.6,
            "markersize": 3.5,
        }
        for k, line in enumerate(lines)
    }


def curve_by_step(result: Result) -> Points:
    return [(step, accuracy) for step, _, accuracy in result.outcome["curve"]]


def curve_by_time(result: Result) -> Points:
    return [(seconds, accuracy) for _, seconds, accuracy in result.outcome["curve"]]


def has_times(result: Result) -> bool:
    """Whether the run's times are meaningful: it used real processes or simulated delays."""
    return bool(result.settings["engine"] == "processes" or result.settings["delays"] > 0)


def spread_by_step(result: Result) -> Points:
    return list(enumerate(result.outcome["spread"], 1))


def grid_of(
    count: int, columns: int, size: tuple[float, float], x: str, y: str, share: bool = True
) -> tuple[Figure, list[Axes]]:
    """A figure and its panels of `size` inches each. With `share`, they have one y axis."""
    rows = -(-count // columns)
    figure = Figure(figsize=(1 + size[0] * columns, 1.2 + size[1] * rows), layout="constrained")
    grid = list(figure.subplots(rows, columns, sharex=True, sharey=share, squeeze=False).flat)
    for axes in grid[count:]:
        axes.set_visible(False)
    for axes in grid[max(0, count - columns) : count]:  # the lowest of each column
        axes.set_xlabel(x)
        axes.tick_params(labelbottom=True)
    for axes in grid[::columns]:
        axes.set_ylabel(y)
    return figure, grid[:count]


def chart(axes: Axes, title: str, curves: Curves, look: Styles, percent: bool) -> None:
    """Draws the mean of each line over its seeds, with a band of one standard deviation."""
    for line, seeds in curves.items():
        draw(axes, seeds, look[line], percent)
    axes.set_title(literal(title), fontsize=10)
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    if percent:
        axes.set_ylim(0, 100)


def add_legend(figure: Figure, look: Styles, columns: int) -> None:
    """Names the lines below the panels, and makes room for that."""
    figure.set_figheight(figure.get_figheight() + 0.2 * -(-len(look) // columns))
    figure.legend(
        [Line2D([], [], **style) for style in look.values()], [*map(literal, look)],
        loc="outside lower center", ncols=columns, frameon=False, fontsize=9,
    )  # fmt: skip


def by_attack(attacks: Mapping[str, Curves], look: Styles, percent: bool, x: str, y: str) -> Figure:
    """One panel for each attack, and a legend with the lines of `look`."""
    columns = 2 if len(attacks) == 4 else min(3, len(attacks))
    figure, grid = grid_of(len(attacks), columns, (3.4, 2.5), x, y)
    for axes, (attack, curves) in zip(grid, attacks.items(), strict=True):
        chart(axes, attack_label(attack), curves, look, percent)
    add_legend(figure, look, min(2, columns))  # A single panel is too narrow for two columns.
    return figure


def panels(
    comparison: Comparison, points: Callable[[Result], Points], percent: bool, axis: str, value: str
) -> Figure:
    lines, look = comparison.lines(), styles(list(comparison.every))
    attacks = {
        attack: {line: [points(r) for r in lines[line] if r.attack == attack] for line in lines}
        for attack in comparison.attacks
    }
    return by_attack(attacks, {line: look[line] for line in lines}, percent, axis, value)


def draw(axes: Axes, seeds: Sequence[Points], look: Mapping[str, Any], percent: bool) -> None:
    """Draws one line, after interpolating its seeds to common x values."""
    curves = [np.array(points, float).T for points in seeds if points]
    if not curves:
        return
    scale = 100.0 if percent else 1.0
    end = min(x[-1] for x, _ in curves)  # as far as all seeds go
    common = curves[0][0][curves[0][0] <= end]
    values = scale * np.stack([np.interp(common, x, y) for x, y in curves])
    mean = values.mean(0)
    every = max(1, len(common) // 10)
    axes.plot(common, mean, markevery=every, **look)
    if len(curves) > 1:
        error = values.std(0, ddof=1)
        low = np.maximum(mean - error, 0) if percent else mean - error
        axes.fill_between(common, low, mean + error, color=look["color"], alpha=0.15, linewidth=0)


def worst_bars(worst: dict[str, tuple[str, Mean]], counts: dict[str, int]) -> Figure:
    """Each line's accuracy under its worst attack, with the deviation over seeds.

    `counts` is the number of attacks that each line was run under, counting "none".
    """
    order = sorted(worst, key=lambda line: worst[line][1].value)
    figure = Figure(figsize=(8.5, 1.1 + 0.34 * len(order)), layout="constrained")
    axes = figure.subplots()
    values = [100 * worst[line][1].value for line in order]
    errors = [100 * worst[line][1].deviation for line in order]
    axes.barh([*map(literal, order)], values, xerr=errors, color=COLOURS[0], alpha=0.8, capsize=3)
    for k, line in enumerate(order):
        text = literal(f"{attack_label(worst[line][0])}, of {counts[line]}")
        axes.text(1, k, text, va="center", fontsize=8, color="black" if values[k] < 25 else "white")
    axes.set_xlim(0, 100)
    axes.set_xlabel("test accuracy under the worst attack (%)")
    axes.spines[["top", "right"]].set_visible(False)
    return figure


def of_comparison(comparison: Comparison) -> list[Picture]:
    """All curves of one task."""
    lines = ", ".join(comparison.lines())
    found = [
        picture(
            panels(comparison, curve_by_step, True, "step", "test accuracy (%)"),
            f"Accuracy against step: {comparison.title}",
            f"Test accuracy over the training steps, one graph an attack, for {lines}.",
        )
    ]
    timed = tuple(r for r in comparison.results if has_times(r))
    if timed:
        found.append(picture(
            panels(comparison.of(timed), curve_by_time, True, "seconds",
                   "test accuracy (%)"),
            f"Accuracy against time: {comparison.title}",
            f"Test accuracy over the seconds of the run, one graph an attack, for {lines}.",
        ))  # fmt: skip
    apart = tuple(r for r in comparison.results if any(r.outcome["spread"]))
    if apart:
        parted = comparison.of(apart)
        figure = panels(parted, spread_by_step, False, "step", "largest distance")
        # The axis is logarithmic above the smallest positive spread.
        smallest = min(value for r in apart for value in r.outcome["spread"] if value)
        figure.axes[0].set_yscale("symlog", linthresh=smallest)
        found.append(picture(
            figure, f"Spread of replicas: {comparison.title}",
            "Largest distance between two honest models over the steps, one graph an attack, for "
            + ", ".join(parted.lines()) + ".",
        ))  # fmt: skip
    if len(comparison.attacks) > 1:
        worst = {line: worst_of(some) for line, some in comparison.lines().items()}
        listed = ", ".join(
            f"{line} ({mean.text} %, {attack})" for line, (attack, mean) in worst.items()
        )
        found.append(picture(
            worst_bars(worst, comparison.attack_counts()),
            f"Under the worst attack: {comparison.title}",
            f"Accuracy under the worst attack, one bar each, for {listed}.",
        ))  # fmt: skip
    return found
