# SPDX-License-Identifier: MIT
"""The tour's summary, in one picture and in words: the rules under attack, and a faulty device."""

from __future__ import annotations

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from byzccl.lab.demo.plots import ACCURACY, BYZANTINE, STEP
from byzccl.lab.demo.runs import DEFECT_RATE, VERIFY_EVERY, DemoResult
from byzccl.lab.demo.tables import by_attack, rule_label
from byzccl.lab.results import attack_label
from byzccl.lab.style import COLOURS

COUNTS, LEFT_OUT = "#A6D3EE", "#E8E8E8"


def sentences(device: DemoResult) -> list[str]:
    fault = (
        f"A simulated defect on rank {device.faulty} flipped bits in {100 * DEFECT_RATE:g} % of "
        f"its matrix products after a third of the steps, with verify_every={VERIFY_EVERY}."
    )
    named = [f"Step {v.step}: rank {v.rank} has a faulty device: {v.reason}." for v in device.named]
    return [fault, *(named or ["No device was named before the run ended."])]


def summary(results: list[DemoResult], device: DemoResult, title: str) -> Figure:
    figure = Figure(figsize=(10, 3.6), layout="constrained")
    left, right = figure.subplots(1, 2)
    _accuracies(left, results, title)
    _timeline(right, device)
    for axes in (left, right):
        axes.invert_yaxis()
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(
            loc="upper center", bbox_to_anchor=(0.5, -0.18), ncols=3, frameon=False, fontsize=9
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


def _timeline(axes: Axes, device: DemoResult) -> None:
    ranks, steps = range(device.workers), len(device.losses)
    axes.barh(ranks, steps, 0.7, color=COUNTS, label="gradient counts")
    out = [(r, step) for step, row in enumerate(device.weights) for r in ranks if row[r] == 0]
    if out:
        rows, starts = zip(*out, strict=True)
        axes.barh(rows, 1, 0.7, starts, color=LEFT_OUT, label="left out")
    wrong = [step + 0.5 for step in device.wrong_steps]
    row = [device.faulty or 0] * len(wrong)
    axes.plot(wrong, row, "x", color=BYZANTINE, markersize=4, label="wrong product")
    for verdict in device.named:
        axes.axvline(verdict.step + 0.5, color="black", linestyle="--", linewidth=1)
    named = ", ".join(f"rank {v.rank} is named in step {v.step}" for v in device.named)
    axes.set_yticks(ranks, [f"rank {rank}" for rank in ranks])
    axes.set(title=f"A faulty device: {named or 'not named'}", xlabel=STEP, xlim=(0, steps))
