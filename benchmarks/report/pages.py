# SPDX-License-Identifier: MIT
"""Puts the summary of a case between the markers that name it, in the manual."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

from benchmarks.harness.results import ROOT, STORED, read
from benchmarks.report import summaries

PAGES = [
    ROOT / "benchmarks" / "README.md",
    *sorted((ROOT / "docs" / "results").glob("*.md")),
]
_MARKED = re.compile(r"(<!-- begin: (\w+) -->).*?(<!-- end: \2 -->)", re.DOTALL)
_FACTS = {
    "processor": "{}", "num_cpus": "{} cores", "threads": "{} threads", "instructions": "{}",
    "compiler": "{}", "versions": "{}", "torch": "torch {}", "byzccl": "byzccl {}",
    "split_among": "data split among {} workers",
}  # fmt: skip
"""How a summary names the facts of the context that its results have."""
_CASES = {
    "recipes": ("hosts", "sites", "one_host"),
    "verification": ("verify_cost", "verify_compiled", "verify_delay"),
    "features": ("integrity", "node"),
    "host": ("host_time", "launches", "watch_time"),
}
"""The summaries that are not named after their only case."""


def _summary(name: str) -> str:
    """Returns a summary of stored results, with its command and its machine."""
    cases = _CASES.get(name, (name,))
    results = [read(STORED / f"{case}.json") for case in cases]
    facts = dict.fromkeys(
        text.format(one.context[key])
        for key, text in _FACTS.items()
        for one in results
        if key in one.context and (key != "torch" or "versions" not in one.context)
    )
    source = f"Measured with `python -m benchmarks {' '.join(cases)}` ({', '.join(facts)})."
    summary = getattr(summaries, name)([row for one in results for row in one.rows])
    return f"{summary}\n\n{textwrap.fill(source, 120)}"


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
    pictures.draw_defences(read(STORED / "accuracy_resist.json").rows, images / "defences.png")
