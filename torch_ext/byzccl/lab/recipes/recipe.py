# SPDX-License-Identifier: MIT
"""An experiment with a question: its runs, and the tables that answer it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from byzccl._cli.views.html import Cell, Table
from byzccl.lab.experiment import Experiment
from byzccl.lab.results import Mean, Result, attack_label, grouped, mean_of

SEEDS = (1, 2, 3)
QUICK: dict[str, Any] = {
    "data": "synthetic",
    "model": "logistic",
    "steps": 6,
    "batch": 8,
    "evaluations": 2,
}
"""The fields that --quick overrides. They show that a recipe runs, but give no useful result."""


@dataclass(frozen=True)
class Recipe:
    """A study that `lab recipe NAME` runs."""

    name: str
    title: str
    question: str
    runs: list[Experiment]  # each is repeated for every seed
    tables: Callable[[list[Result]], list[Table]]
    source: str  # what was published, and where

    def experiments(self, quick: bool) -> list[Experiment]:
        """Every recipe splits the data among the honest workers, as the papers do."""
        runs = [replace(e, split_among="honest") for e in self.runs]
        if quick:
            return [replace(e, **QUICK) for e in runs]
        return [replace(e, seed=seed) for e in runs for seed in SEEDS]

    def results(self, done: list[Result], quick: bool) -> list[Result]:
        """This recipe's results among `done`, in the order of its runs."""
        wanted = {e: k for k, e in enumerate(self.experiments(quick))}
        mine = [result for result in done if result.experiment in wanted]
        return sorted(mine, key=lambda result: wanted[result.experiment])


Label = Callable[[Result], str]


def pivot(
    results: list[Result],
    title: str,
    corner: str,
    row: Label,
    column: Label,
    note: str = "",
    worst: bool = True,
) -> Table:
    """A table of mean accuracy over seeds, in percent. `worst` adds each row's minimum."""
    columns = list(dict.fromkeys(column(result) for result in results))
    rows = []
    for name, mine in grouped(results, row).items():
        cells = grouped(mine, column)
        means: list[Mean | None] = [mean_of(cells[c]) if c in cells else None for c in columns]
        texts = [Cell("-" if mean is None else mean.text) for mean in means]
        if worst:
            least = min((mean for mean in means if mean is not None), key=lambda m: m.value)
            texts.append(Cell(least.text))
        rows.append([Cell(name), *texts])
    head = [corner, *columns, *(["worst"] if worst else [])]
    return Table(title, head, rows, note)


def by_rule(results: list[Result], column: Label) -> list[Table]:
    """A pivot for each attack, with a row for each rule."""
    tables = []
    for attack, some in grouped(results, lambda r: r.attack).items():
        title = (
            f"Accuracy {'without attack' if attack == 'none' else 'under ' + attack}, in percent"
        )
        tables.append(pivot(some, title, "rule", rule_of, column, worst=False))
    return tables


def attack_of(result: Result) -> str:
    return attack_label(result.attack)


def rule_of(result: Result) -> str:
    return str(result.settings["rule"])
