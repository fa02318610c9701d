# SPDX-License-Identifier: MIT
"""`lab resilience`: the matrix as tables, a picture and JSON."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict
from typing import Any

from byzccl._base.input_limits import MAX_RANKS, MAX_SEED, check_at_most
from byzccl.lab import spelling
from byzccl.lab.console import Output
from byzccl.lab.environment import environment
from byzccl.lab.outcome import json_content
from byzccl.lab.recipes.command import markdown_table
from byzccl.lab.resilience import matrix, tables

PICTURED = (11, 2)
"""The smallest (n, f) of the matrix that every rule allows, so that all rules can be compared."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--rule", nargs="+", type=spelling.rule, default=None, metavar="RULE",
        help="text such as krum or nnm+mda, without f= (default: every rule)")  # fmt: skip
    add("--workers", type=int, default=None, metavar="N", help="one size instead of nine: ranks")
    add("--byzantine", type=int, default=None, metavar="F", help="how many of them are Byzantine")
    add("--seed", type=int, default=1, help="seeds the honest vectors (default: 1)")


def sizes(workers: int | None, byzantine: int | None) -> tuple[tuple[int, int], ...]:
    """The requested (n, f) pairs. Raises ValueError for an invalid pair."""
    if workers is None and byzantine is None:
        return matrix.SIZES
    if workers is None or byzantine is None:
        raise ValueError("a size needs both --workers and --byzantine")
    check_at_most("workers", workers, MAX_RANKS)
    if not 1 <= byzantine <= (workers - 1) // 2:
        raise ValueError(
            f"every rule needs 1 <= f and n >= 2 f + 1, got n = {workers}, f = {byzantine}"
        )
    return ((workers, byzantine),)


def resilience(args: argparse.Namespace) -> Output:
    """Measures the matrix. It fails if a rule exceeds its bound.

    Writes resilience.json and resilience.svg into --out. Raises ValueError if a rule cannot be
    parsed, or if no rule allows any of the sizes.
    """
    where, seed, out = sizes(args.workers, args.byzantine), args.seed, args.out
    check_at_most("seed", seed, MAX_SEED // 2)  # the matrix draws with 2 seed + 1
    names = args.rule or list(matrix.rules())
    cells = matrix.cells(names, where, seed)
    if not cells:
        raise ValueError(f"none of {', '.join(names)} allows n, f = {', '.join(map(str, where))}")
    pictured = PICTURED if PICTURED in where else where[0]
    shown = [cell for cell in cells if (cell.n, cell.f) == pictured]
    found = [tables.by_size(cells), *([tables.by_kind(shown)] if shown else [])]
    broken = [as_json(cell) for cell in cells if not cell.holds]
    worst = [*map(as_json, tables.worst(cells, lambda c: (c.rule, c.n, c.f, c.kind)).values())]
    content = {"environment": environment(), "seed": seed, "broken": broken, "worst": worst}
    out.mkdir(parents=True, exist_ok=True)
    (out / "resilience.json").write_text(json.dumps(content, allow_nan=False), encoding="utf-8")
    if shown:
        from byzccl.lab.resilience import picture  # deferred: it imports matplotlib

        picture.draw(shown, out / "resilience.svg")
    parts = [markdown_table(asdict(table)) for table in found]
    parts.append(f"beyond their bounds: {len(broken)} cells; kept in {out}")
    return Output(content, "\n".join(parts), bool(broken))


def as_json(cell: matrix.Cell) -> dict[str, Any]:
    """The cell's fields and kind. Infinite numbers become null."""
    return dict(json_content({**asdict(cell), "kind": cell.kind}))
