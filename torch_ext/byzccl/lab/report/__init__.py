# SPDX-License-Identifier: MIT
"""Writes one HTML page with all results of a store."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from byzccl._cli.views.html import Picture, Section, Table, html
from byzccl.lab import choice
from byzccl.lab.report import heat, pictures, tables
from byzccl.lab.report.comparison import Comparison, comparisons, task
from byzccl.lab.report.throughput import Throughput
from byzccl.lab.results import HYPER, Result, differing, done, newest, settings_of
from byzccl.lab.store import Row, Store

MOST = 12  # tasks whose curves are drawn; the tables have all


def write(store: Store, path: Path) -> dict[str, Any]:
    """Writes the page atomically and returns a summary of its contents.

    Raises ValueError if no run is done.
    """
    results = done(store)
    if not results:
        raise ValueError(f"no run in {store.path} is done")
    found = choice.choices(results)
    kept = choice.only_chosen(results, found, differing(settings_of(results), HYPER))
    several = comparisons(kept)
    maps = [one for comparison in several if (one := heat.of_comparison(comparison)) is not None]
    maps += heat.over_comparisons(several)
    curves = [one for comparison in several[:MOST] for one in pictures.of_comparison(comparison)]
    throughput = Throughput(kept)
    paces = [one for some in several[:MOST] if (one := throughput.picture(some)) is not None]
    rows = store.rows(curves=False)
    sections = [
        Section("Runs", [tables.all_results(results)]),
        Section("Chosen hyper-parameters", [tables.choices(found)] if found else []),
        Section(
            "Heat maps", maps,
            "Accuracy in percent, mean over seeds ± standard deviation; worst: the least over "
            "attacks. * A run ended early and counts as 0.",
        ),
        Section("Curves", curves, note_on(several)),
        Section("Who was left out", present(tables.left_out(kept))),
        Section(
            "Throughput", [*paces, *present(throughput.table())],
            "All attacks and seeds of a line together.",
        ),
        Section("Trouble", present(tables.troubles(rows))),
    ]  # fmt: skip
    text = html("byzccl: experiments", summary(results, several, rows), sections)
    new = path.with_suffix(".new")
    size = new.write_bytes(text.encode(errors="backslashreplace"))
    os.replace(new, path)
    shown = [part for section in sections for part in section.parts]
    return {
        "page": str(path),
        "runs": len(results),
        "pictures": [part.title for part in shown if isinstance(part, Picture)],
        "tables": [part.title for part in shown if isinstance(part, Table)],
        "chosen": [{"setting": one.setting, "chosen": one.chosen} for one in found],
        "bytes": size,
    }


def present(table: Table) -> list[Table]:
    return [table] if table.rows else []


def note_on(several: list[Comparison]) -> str:
    note = "Lines: mean over seeds; bands: one standard deviation."
    if len(several) > MOST:
        note += f" Of {len(several)} tasks the first {MOST} are drawn; the tables have all."
    return note


def summary(results: list[Result], several: list[Comparison], rows: list[Row]) -> list[str]:
    seeds = sorted({result.settings["seed"] for result in results})
    rows = [row for row in rows if row.state == "done"]
    last, codes = newest(rows).environment or {}, len({row.code for row in rows})
    lines = [
        f"{len(results)} runs, seeds {', '.join(map(str, seeds))}.",
        f"{task(results[0])}." if len(several) == 1 else f"{len(several)} tasks.",
        f"byzccl {last.get('byzccl')}, torch {last.get('torch')}, Python "
        f"{last.get('python')}, {last.get('machine')}, {last.get('cores')} cores.",
    ]
    if codes > 1:
        lines.append(
            f"The store has runs of {codes} versions of the code; of equal settings the last one "
            "run or reused counts. lab plan says which runs another code would do again."
        )
    return lines
