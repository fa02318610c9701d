# SPDX-License-Identifier: MIT
"""Plots the model's time as a multiple of NCCL's sum, against the size of a call."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.scaling.seconds import Cluster, nccl_default, seconds
from benchmarks.scaling.tables import size
from benchmarks.scaling.traffic import BY_NODE, ELEMENT
from byzccl.lab.style import COLOURS

NAMES = ("sketched", "sharded", "fused sharded", "sharded" + BY_NODE, "ring", "fused ring")
BYTES = [10 ** (k / 8) for k in range(6 * 8, 10 * 8 + 1)]
TICKS = (1, 2, 5, 10, 20)


def draw_panel(axes: Axes, cluster: Cluster, n: int, names: Sequence[str]) -> None:
    jobs = [cluster.job(n, count / ELEMENT) for count in BYTES]
    for name in names:
        ratios = [seconds(cluster, name, job) / nccl_default(cluster, job) for job in jobs]
        axes.loglog(BYTES, ratios, color=COLOURS[NAMES.index(name)], lw=2, label=name)
    axes.axhline(1, color="black", lw=1)
    axes.set_xticks(BYTES[::8], [size(count) for count in BYTES[::8]])
    axes.set_yticks(TICKS, [str(tick) for tick in TICKS])
    axes.minorticks_off()
    axes.set_xlabel("size of one call")
    axes.grid(axis="y", color="#e5e7eb")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="upper right", ncols=2)


def draw(clusters: Sequence[Cluster], path: Path) -> None:
    cluster = clusters[0]
    figure = Figure(figsize=(9, 3.6), layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    n = max(2, cluster.gpus)
    draw_panel(left, cluster, n, (*NAMES[:3], *NAMES[4:]))
    draw_panel(right, cluster, 64, (*NAMES[:2], NAMES[3]))
    left.set_title(f"NVLink, {n} ranks", loc="left", fontweight="bold")
    right.set_title(f"{cluster.name}, 64 ranks", loc="left", fontweight="bold")
    left.set_ylabel("modelled multiple of NCCL's sum")
    figure.savefig(path, dpi=110)
