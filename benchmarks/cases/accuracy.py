# SPDX-License-Identifier: MIT
"""Runs the parts of the lab's recipes that docs/results/accuracy.md shows, one case per table."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.cases.sketch_size import sketch
from benchmarks.harness.results import ROOT, Context, Row
from byzccl._rules.history import HistoryFilter
from byzccl._rules.rule import RuleLike
from byzccl.lab.environment import cores
from byzccl.lab.experiment import Experiment
from byzccl.lab.recipes import against
from byzccl.lab.recipes.catalog import RECIPES
from byzccl.lab.results import Result, grouped, mean_of
from byzccl.lab.store import STORE, Store
from byzccl.lab.sweep import sweep
from byzccl.lab.systems import aggregator

_VARIED = ("rule", "momentum", "partition", "attack", "history")
_SKETCH_VALUES = 2048


def _measure(
    recipe: str, short: int, shown: Callable[[Experiment], bool] = lambda e: True, **changes: Any
) -> Iterator[Row]:
    """Yields the mean over the seeds, in percent. Finished runs of the same code are reused."""
    path, study = ROOT / "build" / "bench" / STORE, RECIPES[recipe]
    experiments = replace(study, runs=list(filter(shown, study.runs))).experiments(bool(short))
    experiments = [replace(e, **changes) for e in experiments]
    # The page shows no curves, and "auto" would take other data if Fashion-MNIST were missing.
    if not short:
        experiments = [replace(e, data="fashion-mnist", evaluations=1) for e in experiments]
    planned = sweep(path, experiments, cores())
    with Store(path) as store:  # By key, so that no run of older code stands in for a failed one.
        stored = (store.row(run.key) for run in planned.runs)
        results = [Result(run.settings, run.outcome) for run in stored if run and run.outcome]
    if len(results) < len(experiments):
        raise SystemExit(f"some runs of {recipe} have failed: see {path}")
    yield Context(split_among=experiments[0].split_among)
    for runs in grouped(results, lambda result: result.without(["seed"])).values():
        mean, row = mean_of(runs), {name: runs[0].settings[name] for name in _VARIED}
        variant = "{rule}, momentum {momentum:g}, {partition}, {attack}".format(**row)
        variant += ", history" if row["history"] else ""
        yield {"variant": variant, **row, "percent": 100 * mean.value, "sd": 100 * mean.deviation}


def accuracy_against(short: int) -> Iterator[Row]:
    return _measure("against", short, lambda e: e in against.SETTING_RUNS)


def accuracy_resist(short: int) -> Iterator[Row]:
    return _measure("resist", short)


class _FilterOnSketches(HistoryFilter):
    """Decides on count sketches with one seed, and applies the weights to the whole vectors."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._seed = seed

    def aggregate(self, vectors: torch.Tensor, rule: RuleLike, step: int = 0) -> torch.Tensor:
        with torch.random.fork_rng(devices=()):
            torch.default_generator.manual_seed(self._seed)
            super().aggregate(sketch(vectors, _SKETCH_VALUES), rule, step)
        assert self.report is not None
        weights = self.report.weights.to(vectors.dtype)
        return weights[weights != 0] @ vectors[weights != 0]


def accuracy_sketched(short: int) -> Iterator[Row]:
    """The lab's simulated engine makes no sketches by itself, and Bulyan cannot run on them."""
    with patch.object(aggregator, "HistoryFilter", _FilterOnSketches):  # The runs are forked.
        yield from _measure(
            "resist", short, lambda e: e.history and e.rule != "bulyan", system="sketched"
        )
