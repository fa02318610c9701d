# SPDX-License-Identifier: MIT
"""Writes the outcomes of the steps as a page for the bug tracker, and as JSON."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path

from benchmarks.gpu_suite.runner import Outcome
from benchmarks.harness.tables import table

MOST_SHOWN, MOST_ERRORS, LAST_LINES, WIDTH = 100, 30, 20, 200
ERROR = re.compile(r"error[: ]|Error\b|ERROR|FAILED|NCCL WARN|did not end")


def excerpt(outcome: Outcome) -> list[str]:
    """Returns the results of a step, or the errors and the end of one that has failed."""
    lines = outcome.output.splitlines()
    if outcome.result.startswith("FAILED"):
        errors = list(dict.fromkeys(filter(ERROR.search, lines[:-LAST_LINES])))[:MOST_ERRORS]
        return [*errors, *["..."] * bool(errors), *lines[-LAST_LINES:]]
    shown = [line for line in lines if re.search(outcome.step.shown, line)]
    if (more := len(shown) - MOST_SHOWN) > 0:
        shown[MOST_SHOWN:] = [f"{more} more lines are in logs/"]
    return shown


def write(out: Path, machine: str, outcomes: Sequence[Outcome], steps: int) -> None:
    """It is called after each step, so that a run that is cut off leaves a report too."""
    failures = sum(each.result.startswith("FAILED") for each in outcomes)
    rows = [[each.step.name, f"{each.seconds:.0f}", each.result] for each in outcomes]
    parts = [
        "# byzccl GPU report",
        f"{len(outcomes)} of {steps} steps have ended, and {failures} have failed.",
        f"```\n{machine}\n```",
        table(["step", "seconds", "result"], rows, left=(0, 2)),
    ]
    for each in outcomes:
        if text := "\n".join(line[:WIDTH] for line in excerpt(each)):
            parts += [f"## {each.step.name}", f"```\n{text}\n```"]
    (out / "report.md").write_text("\n\n".join(parts) + "\n")
    content = {"machine": machine.splitlines(), "steps": {name: result for name, _, result in rows}}
    (out / "report.json").write_text(json.dumps(content, indent=1) + "\n")
