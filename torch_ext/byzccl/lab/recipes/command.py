# SPDX-License-Identifier: MIT
"""`lab recipe`: executes a recipe's missing runs and builds its tables."""

from __future__ import annotations

import argparse
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

from byzccl._base.user_input import user_path
from byzccl.lab.console import Output, exit_on_sigterm
from byzccl.lab.environment import cores, environment
from byzccl.lab.recipes.catalog import RECIPES
from byzccl.lab.recipes.recipe import Recipe
from byzccl.lab.results import done
from byzccl.lab.store import STORE, Store
from byzccl.lab.sweep import sweep


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("names", nargs="+", choices=(*RECIPES, "all"), metavar="NAME",
        help="all, or some of: " + ", ".join(RECIPES))  # fmt: skip
    add("--quick", action="store_true", help="a few steps on synthetic data: shows that it runs")
    add("--parallel", type=int, default=cores(), metavar="N", help="runs at a time")
    add("--markdown", type=user_path, metavar="FILE", help="write questions and tables there, too")


def recipe(args: argparse.Namespace) -> Output:
    """Answers the recipes that `args` names. It fails if one of their runs has no result."""
    exit_on_sigterm()
    names = RECIPES if "all" in args.names else args.names
    found = [_answer(RECIPES[name], args.quick, args.parallel, args.out / STORE) for name in names]
    content = {"environment": environment(), "quick": args.quick, "recipes": found}
    text = markdown(content)
    if args.markdown is not None:
        args.markdown.write_text(text, encoding="utf-8")
    return Output(content, text, any(one["runs"] < one["wanted"] for one in found))


def _answer(one: Recipe, quick: bool, parallel: int, path: Path) -> dict[str, Any]:
    """The findings of a recipe: title, question, source, tables, runs, seconds."""
    begin = time.monotonic()
    sweep(path, one.experiments(quick), parallel)
    seconds = time.monotonic() - begin
    with Store(path) as store:
        results = one.results(done(store), quick)
    early = [r.outcome["failed"] for r in results if r.ended_early]
    return {
        "name": one.name, "title": one.title, "question": one.question, "source": one.source,
        "wanted": len(one.experiments(quick)), "runs": len(results), "ended_early": early,
        "seconds": seconds, "tables": [asdict(table) for table in one.tables(results)],
    }  # fmt: skip


def markdown(found: dict[str, Any]) -> str:
    """The answers as Markdown; docs/results/accuracy.md summarizes them."""
    parts = []
    for one in found["recipes"]:
        quick = " --quick" if found["quick"] else ""
        parts.append(
            f"## {one['title']}\n\n{one['question']}\n\n"
            f"    python -m byzccl lab recipe {one['name']}{quick}\n\n"
            f"{one['runs']} runs, {one['seconds'] / 60:.0f} min.\n"
        )
        for content in one["tables"]:
            parts.append(markdown_table(content))
        parts.append(f"Published: {one['source']}\n")
    return "\n".join(parts)


def markdown_table(content: dict[str, Any]) -> str:
    rows = [content["head"], *([cell["text"] for cell in row] for row in content["rows"])]
    lines = [f"| {' | '.join(row)} |" for row in rows]
    lines.insert(1, "|---|" + "---:|" * (len(content["head"]) - 1))
    note = f"\n{content['note']}\n" if content["note"] else ""
    return f"**{content['title']}**\n\n" + "\n".join(lines) + "\n" + note
