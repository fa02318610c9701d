# SPDX-License-Identifier: MIT
"""Puts the summary of a case between the markers that name the case in a page of docs/results."""

from __future__ import annotations

import re
from pathlib import Path

from benchmarks.harness.results import ROOT, STORED, read
from benchmarks.report import summaries

PAGES = sorted((ROOT / "docs" / "results").glob("*.md"))
_MARKED = re.compile(r"(<!-- begin: (\w+) -->).*?(<!-- end: \2 -->)", re.DOTALL)
_FACTS = {
    "processor": "{}", "num_cpus": "{} cores", "threads": "{} threads", "instructions": "{}",
    "compiler": "{}", "versions": "{}", "torch": "torch {}",
}  # fmt: skip
"""How a summary names the facts of the context that its results have."""


def _summary(case: str) -> str:
    """Returns the summary of a case's stored results, with its command and its machine."""
    results = read(STORED / f"{case}.json")
    facts = [text.format(results.context[k]) for k, text in _FACTS.items() if k in results.context]
    source = f"Measured with `python -m benchmarks {case}` ({', '.join(facts)})."
    return f"{getattr(summaries, case)(results.rows)}\n\n{source}"


def updated(page: Path) -> str:
    """Returns the text of the page with the summaries of the stored results."""
    return _MARKED.sub(lambda m: f"{m[1]}\n\n{_summary(m[2])}\n\n{m[3]}", page.read_text())


def write() -> None:
    from benchmarks.report import pictures  # Nothing else needs matplotlib.

    for page in PAGES:
        page.write_text(updated(page))
    images = ROOT / "docs" / "images"
    pictures.draw_trace(read(STORED / "trace.json").rows, images / "step_trace.png")
    pictures.draw_faults(read(STORED / "gpt_faults.json").rows, images / "gpt_faults.png")
