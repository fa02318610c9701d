# SPDX-License-Identifier: MIT
"""The results of a run: one folder with a .json for each benchmark."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Figure = dict[str, Any]


@dataclass(frozen=True)
class Results:
    kernels: dict[str, Any]
    """The fields of benchmarks/cpu/figures.hpp; empty if nothing was measured."""
    peers: dict[str, Any]
    """versions and figures; empty if no peer was measured."""
    steps: dict[str, Any]
    """machine, figures and trace of benchmarks.step_cost; empty if it was not run."""
    selection: dict[str, Any]
    """machine and figures of the selection benchmark; empty if it was not run."""
    hosts: dict[str, Any]
    one_host: dict[str, Any]
    step_memory: dict[str, Any]
    sketch_size: dict[str, Any]
    """These four have the machine and figures of the benchmark of that name, or are empty."""

    def figures(self, step: str) -> list[Figure]:
        sources = (self.kernels, self.peers, self.steps, self.selection)
        figures = [figure for source in sources for figure in source.get("figures", [])]
        return [figure for figure in figures if figure["step"] == step]

    def read_rate(self, n: int, d: int, dtype: str) -> float | None:
        """Returns the measured read rate for these vectors, in bytes per second."""
        wanted = {"n": n, "d": d, "dtype": dtype}
        for rate in self.kernels["read_rates"]:
            if wanted.items() <= rate.items():
                return float(rate["bytes_per_second"])
        return None


def read(folder: Path) -> Results:
    found = []
    names = ("kernels", "peers", "step_cost", "selection")
    for name in (*names, "hosts", "one_host", "step_memory", "sketch_size"):
        path = folder / f"{name}.json"
        found.append(json.loads(path.read_text()) if path.exists() else {})
    return Results(*found)


def rule_name(text: str) -> str:
    """Strips a rule's parameters, to label a row in a table with several values of n."""
    return "+".join(part.split("(")[0] for part in text.split("+"))


def values(figures: list[Figure], key: str) -> list[Any]:
    """Returns the distinct values of `key`, sorted if they are integers."""
    found = dict.fromkeys(figure[key] for figure in figures)
    return sorted(found) if all(isinstance(value, int) for value in found) else list(found)
