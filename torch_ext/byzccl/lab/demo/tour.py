# SPDX-License-Identifier: MIT
"""The tour's summary, in one picture and in words: the rules under attack, and two faults."""

from __future__ import annotations

from typing import Any, NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from byzccl.lab.demo.plots import ACCURACY, BYZANTINE, PLAIN, STEP
from byzccl.lab.demo.runs import DEFECT_RATE, VERIFY_EVERY, DemoResult
from byzccl.lab.demo.tables import by_attack, rule_label
from byzccl.lab.results import attack_label
from byzccl.lab.style import COLOURS

COUNTS, LEFT_OUT = "#A6D3EE", "#E8E8E8"


class Faults(NamedTuple):
    """The runs with simulated hardware faults."""

    device: DemoResult
    plain_link: DemoResult
    checked_link: DemoResult


def paragraphs(faults: Faults) -> list[str]:
    device, plain, checked = faults
    defect = (
        "A faulty device: after a third of the steps, a simulated defect began to flip bits in "
        f"{100 * DEFECT_RATE:g} % of the matrix products of rank {device.faulty}. byzccl "
        f"recomputed each rank's operators once every {VERIFY_EVERY} steps."
    )
    found = " ".join(
        f"In step {v.step}, it found that rank {v.rank} has a faulty device. Evidence: {v.reason}."
        for v in device.named
    )
    link = (
        f"A faulty link: a simulated link of rank {checked.link} put NaN into "
        f"{len(checked.wrong_steps)} all-reduces. Plain DDP ended with an accuracy of "
        f"{100 * plain.accuracy:.1f} %. byzccl discarded {len(checked.discarded_steps)} wrong "
        f"results, and ended with {100 * checked.accuracy:.1f} %."
    )
    return [f"{defect} {found or 'It identified no device before the run ended.'}", link]


def summary(results: list[DemoResult], faults: Faults, title: str) -> Figure:
    figure = Figure(figsize=(13.5, 3.8), layout="constrained")
    left, middle, right = figure.subplots(1, 3)
    _accuracies(left, results, title)
    _timeline(middle, faults.device)
    _link(right, faults.plain_link, faults.checked_link)
    left.invert_yaxis()
    middle.invert_yaxis()
    for axes in (left, middle, right):
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(
            loc="upper center", bbox_to_anchor=(0.5, -0.18), ncols=2, frameon=False, fontsize=9
        )
    return figure


def _accuracies(axes: Axes, results: list[DemoResult], title: str) -> None:
    attacks = by_attack(results)
    height = 0.8 / len(attacks)
    for k, (attack, rules) in enumerate(attacks.items()):
        rows = [row - 0.4 + (k + 0.5) * height for row in range(len(rules))]
        percent = [100 * result.accuracy for result in rules.values()]
        colour = "#C4C4C4" if attack == "none" else COLOURS[(k - 1) % len(COLOURS)]
        bars = axes.barh(rows, percent, height, color=colour, label=attack_label(attack))
        axes.bar_label(bars, fmt="%.0f", padding=3, fontsize=9)
        axes.set_yticks(range(len(rules)), list(map(rule_label, rules)))
    axes.set(title=title, xlabel=ACCURACY, xlim=(0, 100))


def _link(axes: Axes, plain: DemoResult, checked: DemoResult) -> None:
    styles: list[dict[str, Any]] = [PLAIN, {"color": COLOURS[0], "linewidth": 2.4}]
    for result, style in zip((plain, checked), styles, strict=True):
        steps, accuracies = zip(*result.curve, strict=True)
        axes.plot(steps, [100 * a for a in accuracies], label=rule_label(result.rule), **style)
    damaged = checked.wrong_steps
    axes.plot(damaged, [3] * len(damaged), "x", color=BYZANTINE, label="NaN in the all-reduce")
    title = f"A faulty link: {len(checked.discarded_steps)} sums are discarded"
    axes.set(title=title, xlabel=STEP, ylabel=ACCURACY, ylim=(0, 100))


def _timeline(axes: Axes, device: DemoResult) -> None:
    ranks, steps = range(device.workers), len(device.losses)
    axes.barh(ranks, steps, 0.7, color=COUNTS, label="gradient is used")
    out = [(r, step) for step, row in enumerate(device.weights) for r in ranks if row[r] == 0]
    if out:
        rows, starts = zip(*out, strict=True)
        axes.barh(rows, 1, 0.7, starts, color=LEFT_OUT, label="gradient is excluded")
    wrong = [step + 0.5 for step in device.wrong_steps]
    row = [device.faulty or 0] * len(wrong)
    axes.plot(wrong, row, "x", color=BYZANTINE, markersize=4, label="wrong product")
    for verdict in device.named:
        axes.axvline(verdict.step + 0.5, color="black", linestyle="--", linewidth=1)
    named = ", ".join(f"rank {v.rank} is identified in step {v.step}" for v in device.named)
    axes.set_yticks(ranks, [f"rank {rank}" for rank in ranks])
    axes.set(title=f"A faulty device: {named or 'not identified'}", xlabel=STEP, xlim=(0, steps))
