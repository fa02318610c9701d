# SPDX-License-Identifier: MIT
"""Runs recipes of the lab, whose accuracies docs/results/accuracy.md shows."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.harness.results import ROOT, Row
from byzccl.lab.environment import cores
from byzccl.lab.recipes.catalog import RECIPES
from byzccl.lab.results import done, grouped, mean_of
from byzccl.lab.store import STORE, Store
from byzccl.lab.sweep import sweep

_VARIED = ("rule", "momentum", "partition", "attack", "history")


def accuracy(recipe: str, short: int) -> Iterator[Row]:
    """Yields the mean over the seeds, in percent. Finished runs of the same code are reused."""
    path, study = ROOT / "build" / "bench" / STORE, RECIPES[recipe]
    experiments = study.experiments(quick=bool(short))
    sweep(path, experiments, cores())
    with Store(path) as store:
        results = study.results(done(store), quick=bool(short))
    if len(results) < len(experiments):
        raise SystemExit(f"some runs of {recipe} have failed: see {path}")
    for runs in grouped(results, lambda result: result.without(["seed"])).values():
        mean, row = mean_of(runs), {name: runs[0].settings[name] for name in _VARIED}
        variant = "{rule}, momentum {momentum:g}, {partition}, {attack}".format(**row)
        variant += ", history" if row["history"] else ""
        yield {"variant": variant, **row, "percent": 100 * mean.value, "sd": 100 * mean.deviation}
