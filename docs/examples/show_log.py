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
    """A curve for each rank and metric, and a line of text for each suspect and verdict."""
    with SummaryWriter(folder) as writer:
        for entry in entries(log):
            for name, value in entry.get("metrics", {}).items():
                writer.add_scalar(name, value, entry["step"], entry["time"])
            if entry["event"] == "step":
                for rank, times in enumerate(entry["times_farther"]):
                    if times is not None:
                        tag = f"times_farther/rank_{rank}"
                        writer.add_scalar(tag, times, entry["step"], entry["time"])
            elif entry["event"] in ("suspect", "verdict"):
                writer.add_text(f"{entry['event']}s", entry["said"], entry["step"], entry["time"])


def to_prometheus(log: Path, out: Path) -> None:
    """The state of the newest run, as node_exporter's textfile collector reads it."""
    ranks: list[dict[str, str]] = []
    step: dict[str, Any] = {}
    metrics: dict[str, float] = {}  # The log has robust.metrics() whenever that changes.
    faulty: set[int] = set()
    for entry in entries(log):
        metrics = entry.get("metrics", metrics)
        if entry["event"] == "start":
            ranks, step, metrics, faulty = entry["ranks"], {}, {}, set()
        elif entry["event"] == "step":
            step = entry
        elif entry["event"] == "verdict" and entry["outcome"] == "device":
            faulty.add(entry.get("row", entry["rank"]))
        elif entry["event"] == "released":
            faulty.discard(entry["rank"])
    if not (ranks and (step or metrics)):  # the newest run has only just begun
        return
    labels = [
        f'{{rank="{rank}",host={quoted(machine["host"])},gpu={quoted(machine["gpu"])}}}'
        for rank, machine in enumerate(ranks)
    ]
    lines = ["# TYPE byzccl_times_farther gauge"]
    for rank, times in enumerate(step.get("times_farther", ())):
        is_bad = rank in faulty or rank in step["not_finite"]  # An alert must not clear.
        value = "+Inf" if is_bad else "NaN" if times is None else times
        lines.append(f"byzccl_times_farther{labels[rank]} {value}")
    lines.append("# TYPE byzccl_faulty gauge")
    lines += [f"byzccl_faulty{label} {int(rank in faulty)}" for rank, label in enumerate(labels)]
    for key, number in metrics.items():
        name = key.replace("/", "_")
        lines += [f"# TYPE {name} gauge", f"{name} {number}"]
    new = out.with_suffix(".new")
    new.write_text("\n".join(lines) + "\n", encoding="utf-8")
    new.replace(out)  # whole, or not at all


if __name__ == "__main__":
    log, folder, metrics = map(Path, sys.argv[1:])
    to_tensorboard(log, folder)
    to_prometheus(log, metrics)
