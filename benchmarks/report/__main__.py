# SPDX-License-Identifier: MIT
"""Prints the tables of a benchmark run. --write instead puts a summary between the markers of
docs/results/performance.md, and draws its picture."""

from __future__ import annotations

import argparse
import textwrap
from pathlib import Path

import sketched_tables
import step_picture
import step_tables
import summary
import tables
from results import Results, read, values

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "results" / "performance.md"
TRACE = ROOT / "docs" / "images" / "step_trace.png"
BEGIN = "<!-- begin: benchmarks/report -->"
END = "<!-- end: benchmarks/report -->"
SHOWN_N = 16
SHOWN_D = 1_000_000


def nearest(wanted: int, there: list[int]) -> int:
    return min(there, key=lambda value: abs(value - wanted))


def shown_d(results: Results) -> int:
    return nearest(SHOWN_D, values(results.figures("distances"), "d"))


def text_of(results: Results) -> str:
    parts = [text_of_kernels(results)] if results.kernels else []
    if results.selection:
        parts += ["### Selection", tables.selection(results)]
    if results.steps:
        parts += ["### Over processes", step_tables.steps(results)]
    return "\n\n".join(parts + sketched_tables.sections(results))


def text_of_kernels(results: Results) -> str:
    figures = results.figures("aggregate")
    n = nearest(SHOWN_N, values(figures, "n"))
    parts = [tables.machine(results), "### Steps"]
    dtypes = values(figures, "dtype")
    parts += [tables.steps(results, dtype) for dtype in dtypes]
    parts.append("### Rules, end to end")
    parts += [tables.rules(results, n, shown_d(results), dtype) for dtype in dtypes]
    if results.figures("peer"):
        parts += ["### Peers", "Peers' times are multiples of byzccl's.", tables.peers(results)]
    return "\n\n".join(parts)


def put(page: Path, text: str) -> None:
    """Replaces the text between the markers."""
    before, begin, rest = page.read_text().partition(BEGIN)
    _, end, after = rest.partition(END)
    if not begin or not end:
        raise SystemExit(f"{page} has no section between {BEGIN} and {END}")
    text = "\n\n".join(
        part if part.startswith("|") else textwrap.fill(part, 120) for part in text.split("\n\n")
    )
    page.write_text(f"{before}{BEGIN}\n\n{text}\n\n{END}{after}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "folder", nargs="?", type=Path, default=ROOT / "benchmarks" / "results" / "cpu"
    )
    parser.add_argument("--write", action="store_true", help="into docs/results/performance.md")
    options = parser.parse_args()
    results = read(options.folder)
    if not options.write:
        print(text_of(results))
        return
    if results.steps:
        step_picture.draw(results, TRACE)
    put(PAGE, summary.text(results))
    print(f"Wrote {PAGE.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
