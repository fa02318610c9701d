# SPDX-License-Identifier: MIT
"""Shows a run log in TensorBoard. For Prometheus, use `byzccl top run.jsonl --serve PORT`.

python docs/examples/show_log.py run.jsonl runs/
"""

import json
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch.utils.tensorboard import SummaryWriter


def entries(log: Path) -> Iterator[dict[str, Any]]:
    """Skips a line that is still being written, or that a crash cut off."""
    with log.open("rb") as lines:
        for line in lines:
            with suppress(ValueError):
                yield json.loads(line)


def to_tensorboard(log: Path, folder: Path) -> None:
    """A curve for each rank and metric, and a line of text for each suspect and verdict."""
    with SummaryWriter(folder) as writer:
        subgroups = 1  # A step has the ranks of only the first.
        for entry in entries(log):
            if entry["event"] == "start":
                subgroups = entry.get("subgroups", 1)
            for name, value in entry.get("metrics", {}).items():
                writer.add_scalar(name, value, entry["step"], entry["time"])
            if entry["event"] == "step":
                for index, times in enumerate(entry["times_farther"]):
                    if times is not None:
                        tag = f"times_farther/rank_{index * subgroups}"
                        writer.add_scalar(tag, times, entry["step"], entry["time"])
            elif entry["event"] in ("suspect", "verdict"):
                writer.add_text(f"{entry['event']}s", entry["said"], entry["step"], entry["time"])


if __name__ == "__main__":
    to_tensorboard(*map(Path, sys.argv[1:]))
