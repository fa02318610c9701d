# SPDX-License-Identifier: MIT
"""Formats rows as Markdown tables."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

from benchmarks.harness.results import Row


def table(head: Sequence[str], lines: Iterable[Sequence[str]], left: Collection[int] = (0,)) -> str:
    """The columns in `left` are left-aligned, and the others are right-aligned."""
    rule = ["---" if column in left else "---:" for column in range(len(head))]
    return "\n".join(f"| {' | '.join(line)} |" for line in (head, rule, *lines))


def pivot(rows: Sequence[Row], line: str, column: str, cell: Callable[[list[Row]], str]) -> str:
    """Groups the rows by the titles of their line and column, which are formats of their fields."""
    groups: dict[str, dict[str, list[Row]]] = {}
    for row in rows:
        groups.setdefault(line.format(**row), {}).setdefault(column.format(**row), []).append(row)
    columns = list(dict.fromkeys(column.format(**row) for row in rows))
    lines = [
        [title, *(cell(group[name]) if name in group else "-" for name in columns)]
        for title, group in groups.items()
    ]
    return table(["", *columns], lines)


def number(value: float) -> str:
    """Formats a number with about three significant digits and no exponent."""
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def _cell(value: object) -> str:
    if isinstance(value, float) and abs(value) < 1000:
        return f"{value:.4g}"
    return f"{value:,.0f}" if isinstance(value, int | float) else str(value)


def all_fields(rows: Sequence[Row], without: Collection[str] = ()) -> str:
    """Tabulates every field that fits in a cell, with one line for each row."""
    timed = any(row.get("real_time") for row in rows)
    hidden = {*without, *(() if timed else ("real_time", "time_unit"))}
    fields = {key: value for row in rows for key, value in row.items() if key not in hidden}
    head = [key for key, value in fields.items() if not isinstance(value, list)]
    head.sort(key=lambda key: key not in ("name", "variant"))
    left = [column for column, key in enumerate(head) if isinstance(fields[key], str)]
    return table(head, ([_cell(row.get(key, "")) for key in head] for row in rows), left)
