# SPDX-License-Identifier: MIT
"""Writes and reads results in the JSON format of Google Benchmark, one benchmark per line."""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
STORED = ROOT / "benchmarks" / "results" / "cpu"
"""The results that the documentation shows."""

Row = dict[str, Any]
"""One benchmark: its `variant`, the options of its setting, and its counters."""


class Context(dict[str, Any]):
    """Facts about a whole run. A case may yield them among its rows."""


@dataclass
class Results:
    """The content of one file."""

    context: dict[str, Any]
    rows: list[Row] = field(default_factory=list)

    def add(self, case: str, setting: Mapping[str, Any], row: Row) -> None:
        """Completes the row. If nothing was timed, the time that the format requires is 0."""
        values = (f"{key}:{value}".removesuffix(".0") for key, value in setting.items())
        name = "/".join(filter(None, [case, row.get("variant"), *values]))
        self.rows.append({"name": name, "real_time": 0, "time_unit": "ms", **setting, **row})

    def write(self, path: Path) -> None:
        """Replaces the file atomically, so that an interrupted run leaves its earlier rows."""
        rows = ",\n".join(map(json.dumps, self.rows))
        text = f'{{\n"context": {json.dumps(self.context)},\n"benchmarks": [\n{rows}\n]\n}}\n'
        path.parent.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_suffix(".part")
        unfinished.write_text(text)
        unfinished.replace(path)


def read(path: Path) -> Results:
    content = json.loads(path.read_text())
    return Results(content["context"], content["benchmarks"])


def where(rows: Iterable[Row], **wanted: object) -> list[Row]:
    """Returns the rows whose fields have these values."""
    return [row for row in rows if wanted.items() <= row.items()]


def failure(failed: bool, message: str) -> Row:
    """Returns the fields that mark a row as failed, which makes the run fail."""
    return {"error_occurred": True, "error_message": message} if failed else {}


def commit() -> str:
    if (of_bundle := ROOT / "COMMIT").exists():
        return of_bundle.read_text()
    command = ["git", "-C", str(ROOT), "describe", "--always", "--dirty"]
    try:
        return subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL).strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def machine() -> Context:
    """Describes the machine and the software. If the load is high, only ratios are meaningful."""
    import torch  # Reading results needs neither package.

    import byzccl

    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return Context(
        date=datetime.now(timezone.utc).isoformat(timespec="seconds"),
        processor=model[1] if model else platform.machine(),
        num_cpus=os.cpu_count(),
        load_avg=[round(load, 1) for load in os.getloadavg()],
        torch=torch.__version__,
        python=platform.python_version(),
        byzccl=byzccl.__version__,
        commit=commit(),
    )
