# SPDX-License-Identifier: MIT
"""Shows the log of byzccl.watch() in TensorBoard and in Prometheus.

python docs/examples/show_log.py run.jsonl runs/ byzccl.prom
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


def quoted(label: str) -> str:
    """A label's value in Prometheus's text format."""
    return '"' + label.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n") + '"'


def to_tensorboard(log: Path, folder: Path) -> None:
    """A curve for each rank, and a line of text for each suspect."""
    with SummaryWriter(folder) as writer:
        for entry in entries(log):
            if entry["event"] == "step":
                for rank, times in enumerate(entry["times_farther"]):
                    if times is not None:
                        tag = f"times_farther/rank_{rank}"
                        writer.add_scalar(tag, times, entry["step"], entry["time"])
            elif entry["event"] == "suspect":
                writer.add_text("suspects", entry["said"], entry["step"], entry["time"])


def to_prometheus(log: Path, out: Path) -> None:
    """The newest step, as node_exporter's textfile collector reads it."""
    ranks: list[dict[str, str]] = []
    step = None
    for entry in entries(log):
        if entry["event"] == "start":
            ranks, step = entry["ranks"], None
        elif entry["event"] == "step":
            step = entry
    if step is None:  # the newest run has only just begun
        return
    lines = ["# TYPE byzccl_times_farther gauge"]
    for rank, (machine, times) in enumerate(zip(ranks, step["times_farther"], strict=True)):
        labels = f'rank="{rank}",host={quoted(machine["host"])},gpu={quoted(machine["gpu"])}'
        value = "+Inf" if rank in step["not_finite"] else "NaN" if times is None else times
        lines.append(f"byzccl_times_farther{{{labels}}} {value}")
    new = out.with_suffix(".new")
    new.write_text("\n".join(lines) + "\n", encoding="utf-8")
    new.replace(out)  # whole, or not at all


if __name__ == "__main__":
    log, folder, metrics = map(Path, sys.argv[1:])
    to_tensorboard(log, folder)
    to_prometheus(log, metrics)
