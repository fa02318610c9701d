# SPDX-License-Identifier: MIT
"""The JSON file of a benchmark, in the same format as that of the kernels' benchmark."""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
import time
from pathlib import Path
from typing import Any

import torch

import byzccl


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.split(":", 1)[1].strip()
    return platform.machine()


def _facts() -> dict[str, str | int]:
    """Describes the machine. If the one-minute load is high, only ratios are meaningful."""
    return {
        "processor": _processor(),
        "cores": os.cpu_count() or 0,
        "load": f"{os.getloadavg()[0]:.1f}",
        "torch": torch.__version__,
        "python": platform.python_version(),
        "byzccl": byzccl.__version__,
        "time": time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime()),
    }


def command_line(module: str, description: str | None) -> argparse.ArgumentParser:
    """Returns a parser for benchmarks.`module` that has the arguments of a Record."""
    parser = argparse.ArgumentParser(
        prog=f"python -m benchmarks.{module}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--json", type=Path, required=True, help="rewritten after every setting")
    parser.add_argument("--commit", help="stored in the JSON; default: what git describe says")
    return parser


def _commit() -> str:
    command = ["git", "describe", "--always", "--dirty"]
    try:
        return subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL).strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


class Record:
    """A run's facts and figures, saved as JSON with one figure per line."""

    def __init__(self, path: Path, commit: str | None) -> None:
        self.path = path
        self.facts: dict[str, Any] = {"machine": {**_facts(), "commit": commit or _commit()}}
        self.figures: list[dict[str, Any]] = []

    def save(self) -> None:
        """Replaces the file atomically."""
        facts = [f"{json.dumps(name)}: {json.dumps(fact)}" for name, fact in self.facts.items()]
        figures = ",\n".join(json.dumps(figure) for figure in self.figures)
        unfinished = self.path.with_suffix(".part")
        unfinished.parent.mkdir(parents=True, exist_ok=True)
        unfinished.write_text("{\n" + ",\n".join([*facts, f'"figures": [\n{figures}\n]']) + "\n}\n")
        unfinished.rename(self.path)
