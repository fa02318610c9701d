# SPDX-License-Identifier: MIT
"""The matrix in tables: its worst cells, by size and by kind of attack."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable
from typing import TypeVar

from byzccl._cli.views.html import Cell as Entry
from byzccl._cli.views.html import Table
from byzccl.lab.resilience.adversaries import KINDS
from byzccl.lab.resilience.bounds import LIMITS
from byzccl.lab.resilience.matrix import Cell
from byzccl.lab.results import grouped

Key = TypeVar("Key", bound=Hashable)


def worst(cells: Iterable[Cell], key: Callable[[Cell], Key]) -> dict[Key, Cell]:
    """For each key, the cell whose output is farthest from the honest mean."""
    return {one: max(some, key=lambda c: c.distance) for one, some in grouped(cells, key).items()}


def number(value: float) -> str:
    """Formats a number with two decimals, or with less precision if it is large."""
    if math.isinf(value):
        return "∞"
    if value < 10:
        return f"{value:.2f}"
    return f"{value:.0f}" if value < 1000 else f"10^{math.floor(math.log10(value))}"


def by_size(cells: list[Cell]) -> Table:
    found = worst(cells, lambda c: (c.rule, c.n, c.f))
    sizes = sorted({(c.n, c.f) for c in cells})
    rows = []
    for rule in dict.fromkeys(c.rule for c in cells):
        row = [Entry(f"`{rule}`")]
        for size in sizes:
            cell = found.get((rule, *size))
            row.append(Entry("") if cell is None else Entry(of_bound(cell), not cell.holds))
        rows.append(row)
    head = ["rule", *(f"{f} of {n}" for n, f in sizes)]
    return Table("Worst distance and its bound, with f of n ranks Byzantine", head, rows)


def of_bound(cell: Cell) -> str:
    if math.isinf(cell.bound):
        return number(cell.distance)
    mark = "*" if cell.rule in LIMITS else ""
    return f"{cell.distance:.1f} / {cell.bound:.1f}{mark}"


def distances_by_kind(cells: list[Cell]) -> tuple[list[str], dict[str, list[float]]]:
    """The kinds of attacks, and each rule's worst distance under each, for cells of one size."""
    found = worst(cells, lambda c: (c.rule, c.kind))
    kinds = [kind for kind in KINDS if any(c.kind == kind for c in cells)]
    rules = dict.fromkeys(c.rule for c in cells)
    return kinds, {rule: [found[rule, kind].distance for kind in kinds] for rule in rules}


def by_kind(cells: list[Cell]) -> Table:
    kinds, found = distances_by_kind(cells)
    rows = [[Entry(f"`{rule}`"), *(Entry(number(x)) for x in row)] for rule, row in found.items()]
    n, f = cells[0].n, cells[0].f
    return Table(
        f"Worst distance by attack, with {f} of {n} ranks Byzantine", ["rule", *kinds], rows
    )
