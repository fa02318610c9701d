# SPDX-License-Identifier: MIT
"""The demo's plots: accuracy by step, the weight that each rank was given, and the systems."""

from __future__ import annotations

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from byzccl.lab.demo.runs import BASELINE, DemoResult
from byzccl.lab.demo.side_by_side import ATTACK
from byzccl.lab.demo.tables import by_attack, rule_label
from byzccl.lab.outcome import Outcome
from byzccl.lab.report import pictures
from byzccl.lab.report.pictures import Styles

BYZANTINE = "#B3002D"
PLAIN = {"color": "black", "linestyle": (0, (4, 2)), "linewidth": 2.4, "zorder": 5}
STEP, ACCURACY = "training step", "test accuracy (%)"


def _styles(is_plain: dict[str, bool]) -> Styles:
    """The report's line styles, except that the plain mean is black."""
    styles = pictures.styles([line for line, plain in is_plain.items() if not plain])
    return {line: styles.get(line, PLAIN) for line in is_plain}


def accuracy_curves(results: list[DemoResult], title: str) -> Figure:
    attacks = {
        attack: {rule_label(rule): [result.curve] for rule, result in rules.items()}
        for attack, rules in by_attack(results).items()
    }
    styles = _styles({rule_label(r.rule): r.rule == BASELINE for r in results})
    figure = pictures.by_attack(attacks, styles, True, STEP, ACCURACY)
    figure.suptitle(title, fontsize=11, wrap=True)
    return figure


def systems(outcomes: dict[str, Outcome]) -> Figure:
    """Accuracy of every system on the left, the spread of ByzSGD's servers on the right."""
    styles = _styles({name: one.experiment.rule == "mean" for name, one in outcomes.items()})
    accuracy = {name: [[(s, a) for s, _, a in one.curve]] for name, one in outcomes.items()}
    spread = {
        name: [list(enumerate(one.spread, 1))]
        for name, one in outcomes.items()
        if one.experiment.system == "byzsgd"
    }
    figure = Figure(figsize=(9, 3.6), layout="constrained")
    left, right = figure.subplots(1, 2)
    pictures.chart(left, f"Five systems under {ATTACK}", accuracy, styles, percent=True)
    pictures.chart(right, "Spread of ByzSGD's honest servers", spread, styles, percent=False)
    left.set(xlabel=STEP, ylabel="test accuracy of honest nodes (%)")
    right.set(xlabel=STEP, ylabel="largest distance of two models", ylim=(0, None))
    pictures.add_legend(figure, styles, 3)
    return figure


def weight_maps(results: list[DemoResult], title: str) -> Figure:
    """A rank-by-step heat map for each of the results, which must have weights."""
    # Rules may face different numbers of attackers, so each panel labels its own ranks.
    count = len(results)
    figure, grid = pictures.grid_of(count, min(2, count), (4.9, 1.75), STEP, "rank", share=False)
    for axes, result in zip(grid, results, strict=True):
        weights = np.nan_to_num(np.array(result.weights))
        relative = weights / np.maximum(weights.max(axis=1, keepdims=True), 1e-30)
        image = axes.imshow(
            relative.T, aspect="auto", interpolation="nearest", cmap="cividis", vmin=0, vmax=1
        )
        axes.set_title(rule_label(result.rule), fontsize=10)
        mark_ranks(axes, result)
    bar = figure.colorbar(image, ax=grid, shrink=0.6, ticks=[0, 0.5, 1])
    bar.set_label("weight / largest weight of the step")
    figure.suptitle(title, fontsize=11)
    return figure


def mark_ranks(axes: Axes, result: DemoResult) -> None:
    """Labels the ranks on the axis. Byzantine ranks are red and below a separating line."""
    labels = [f"{r} Byz." if r in result.byzantine else str(r) for r in range(result.workers)]
    axes.set_yticks(range(result.workers), labels, fontsize=8)
    for rank in result.byzantine:
        label = axes.get_yticklabels()[rank]
        label.set_color(BYZANTINE)
        label.set_fontweight("bold")
    if result.byzantine:
        axes.axhline(min(result.byzantine) - 0.5, color=BYZANTINE, linewidth=1.2)
