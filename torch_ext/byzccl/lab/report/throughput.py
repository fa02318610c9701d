# SPDX-License-Identifier: MIT
"""Steps per second compared with plain SGD, as a table and as plots."""

from __future__ import annotations

from matplotlib.figure import Figure

from byzccl._cli.views.html import Cell, Picture, Table, literal, picture
from byzccl.lab.outcome import from_json
from byzccl.lab.report.comparison import Comparison
from byzccl.lab.report.pictures import has_times, styles
from byzccl.lab.report.tables import SEED, cells, names_of
from byzccl.lab.results import Result, grouped

PLAIN = {"system": "sharded", "rule": "mean", "attack": "none"}
SAME = ("data", "model", "workers", "batch", "engine", "delays", "local_steps")
"""The fields that a run must share with its plain SGD baseline."""


class Throughput:
    """The throughput of runs with meaningful times: real processes or simulated delays."""

    def __init__(self, results: list[Result]) -> None:
        self.results = [
            r for r in results if has_times(r) and not r.ended_early and r.outcome["seconds"]
        ]
        plain = [r for r in self.results if all(r.settings[k] == v for k, v in PLAIN.items())]
        self._plain = {task: speed(some) for task, some in grouped(plain, _task).items()}

    def plain(self, result: Result) -> float | None:
        """Steps per second of plain SGD on the same task; None if that was not run."""
        return self._plain.get(_task(result))

    def table(self) -> Table:
        names, rows = names_of(self.results), []
        for some in grouped(self.results, lambda r: r.without(SEED)).values():
            own, plain = speed(some), self.plain(some[0])
            slower = "-" if plain is None else f"{100 * (plain / own - 1):.0f}"
            steps = some[0].settings["steps"]
            rows.append([
                *cells(some[0], names), Cell(f"{own:.2f}"), Cell(slower),
                Cell(f"{some[0].outcome['bytes_sent'] / steps / 1e6:.3f}"),
                Cell(f"{some[0].outcome['messages'] / steps:.1f}"),
            ])  # fmt: skip
        return Table(
            "Throughput against plain SGD",
            [*names, "steps/s", "more time a step (%)", "MB a step", "messages a step"], rows,
            "Plain SGD is sharded all-reduce with the mean and no attack, on the same task; - "
            "where that was not run. Seconds are those of real processes, or of the simulated "
            "clock where delays are simulated.",
        )  # fmt: skip

    def picture(self, comparison: Comparison) -> Picture | None:
        """A bar for each line of one task; None if there is nothing to compare with plain SGD."""
        timed = {id(result) for result in self.results}
        bars: dict[str, tuple[float, float]] = {}  # steps per second: (this line, plain SGD)
        for line, results in comparison.lines().items():
            some = [r for r in results if id(r) in timed]
            plain = self.plain(some[0]) if some else None
            if plain is not None:
                bars[line] = speed(some), plain
        if all(own == plain for own, plain in bars.values()):
            return None
        listed = ", ".join(
            f"{line} {100 * own / plain:.0f} %" for line, (own, plain) in bars.items()
        )
        return picture(
            bars_against_plain(bars, comparison), f"Throughput: {comparison.title}",
            f"Steps a second, in percent of plain SGD's, one bar each: {listed}.",
        )  # fmt: skip


def _task(result: Result) -> tuple[object, ...]:
    return tuple(result.settings[name] for name in SAME)


def speed(results: list[Result]) -> float:
    """Steps per second over all of the runs."""
    seconds = sum(from_json(r.outcome["seconds"]) for r in results)
    return float(sum(r.settings["steps"] for r in results) / seconds)


def bars_against_plain(bars: dict[str, tuple[float, float]], comparison: Comparison) -> Figure:
    """Draws the bars, longest first. Each line has the same colour as in the curves."""
    order = sorted(bars, key=lambda line: bars[line][0] / bars[line][1])
    look = styles(list(comparison.every))
    figure = Figure(figsize=(8.5, 1.2 + 0.34 * len(order)), layout="constrained")
    axes = figure.subplots()
    shares = [100 * bars[line][0] / bars[line][1] for line in order]
    colours = [str(look[line]["color"]) for line in order]
    axes.barh([*map(literal, order)], shares, color=colours, alpha=0.85)
    axes.axvline(100, color="black", linewidth=1.2, linestyle=(0, (4, 2)))
    clear = {"facecolor": "white", "edgecolor": "none", "pad": 1.5}  # hides the dashed line
    for k, line in enumerate(order):
        text = f"{shares[k]:.0f} %, {bars[line][0]:.3g} steps/s"
        axes.text(shares[k] + 1.5, k, text, va="center", fontsize=8, bbox=clear)
    axes.set_xlim(0, 1.3 * max(100, *shares))
    axes.set_xlabel("steps a second, in percent of plain SGD's (dashed)")
    axes.spines[["top", "right"]].set_visible(False)
    return figure
