# SPDX-License-Identifier: MIT
"""Counts the trainings that rare samples, faults and corrupt batches harm under each recipe.

The ranks are simulated in one process, and their gradients pass through the library's own rule,
budget and history filter on exact distances.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import torch

from benchmarks.cases.outliers import training
from benchmarks.cases.outliers.scenarios import GROUPS, Scenario
from benchmarks.harness.results import Row

_FIRST_SEED = 200


def _measure(scenario: Scenario, seeds: int) -> Iterator[Row]:
    reducers = {"plain mean": training.plain_mean, "against faults": training.against_faults}
    if scenario.momentum == 0:  # With momentum, that recipe has no filter.
        reducers["against attackers"] = training.against_attackers
    runs = [training.train(scenario, [*reducers.values()], _FIRST_SEED + k) for k in range(seeds)]
    errors, altered = np.array(runs).swapaxes(0, 1)
    is_harmed = errors > scenario.task.tolerated(errors[:, :1])
    for index, name in enumerate(reducers, 1):
        yield {
            "reducer": name,
            "runs": is_harmed[:, index].size,
            "harmed": int(is_harmed[:, index].sum()),
            "harmed_by_optimizer": is_harmed[:, index].sum(0).tolist(),
            "altered_share": round(float(altered[:, index].mean()) / scenario.steps, 4),
        }


def outliers(seeds: int, short: int) -> Iterator[Row]:
    """Yields the harmed runs of each scenario and reducer, and the share of the altered steps."""
    torch.set_num_threads(1)
    for group, scenarios in GROUPS.items():
        for name, scenario in scenarios.items():
            if short and scenario.task.needs_images():
                continue
            for row in _measure(replace(scenario, steps=3) if short else scenario, seeds):
                yield {"variant": f"{group}: {name}: {row['reducer']}", "group": group} | row
