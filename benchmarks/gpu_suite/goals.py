# SPDX-License-Identifier: MIT
"""The figures that have a goal, as a short table."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from .record import table


def shown(figure: dict[str, Any]) -> list[str]:
    goal = figure["goal"]
    value = figure[goal["key"]]
    bound = goal.get("least", goal.get("most"))
    form = {"seconds": lambda x: f"{1e6 * x:.1f} us", "ratio": lambda x: f"{x:.2f} x"}
    text = [form.get(goal["key"], lambda x: f"{100 * x:.0f} %")(x) for x in (value, bound)]
    name = [figure["step"], figure.get("algorithm"), figure.get("rule")]
    return [
        " ".join(word for word in name if word) + (" (NVLS)" if figure.get("nvls") else ""),
        str(figure["n"]),
        f"{figure['d']:,}",
        figure["dtype"],
        f"{1e3 * figure['seconds']:.3f} ms",
        text[0],
        f"{'>=' if 'least' in goal else '<='} {text[1]}",
        "met" if figure["met"] else "MISSED",
    ]


def lines(out: Path) -> list[str]:
    """Returns the lines of the table, or no lines if no figure has a goal."""
    rows = []
    for path in sorted(out.glob("gpu_*.json")):
        found = json.loads(path.read_text())
        # A file holds one run, or several runs by name.
        for run in [found] if "figures" in found else found.values():
            rows += [shown(figure) for figure in run["figures"] if "goal" in figure]
    if not rows:
        return []
    head = ["figure", "n", "d", "dtype", "time", "reached", "goal", ""]
    return [*table(head, rows).splitlines(), ""]
