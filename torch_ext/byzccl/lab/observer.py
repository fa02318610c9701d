# SPDX-License-Identifier: MIT
"""Measures the honest nodes' models at each step: their accuracy and how far apart they are."""

from __future__ import annotations

import torch

from byzccl.lab.data import Dataset
from byzccl.lab.experiment import Experiment
from byzccl.lab.learner import Task
from byzccl.lab.outcome import Outcome

CURVE_PICTURES = 2000
"""The number of test images for each point of the curve. The last point uses all of them."""


class Observer:
    def __init__(self, e: Experiment, task: Task, dataset: Dataset, outcome: Outcome) -> None:
        self.e, self.task, self.outcome = e, task, outcome
        self.images = torch.from_numpy(dataset.test_images)
        self.labels = torch.from_numpy(dataset.test_labels)
        self.stops = {e.steps * k // e.evaluations for k in range(e.evaluations)} | {e.steps}

    def see(self, step: int, models: dict[int, torch.Tensor], seconds: float) -> float | None:
        """Records each node's model after `step` steps. Returns the accuracy if it was measured."""
        if step > 0:
            self.outcome.spread.append(spread(list(models.values())))
        if step not in self.stops or not models:
            return None
        last = step == self.e.steps
        count = len(self.labels) if last else CURVE_PICTURES
        images, labels = self.images[:count], self.labels[:count]
        found: dict[int, float] = {}
        for node, model in models.items():
            twin = next((other for other in found if torch.equal(models[other], model)), None)
            found[node] = self.task.accuracy(model, images, labels) if twin is None else found[twin]
        mean = sum(found.values()) / len(found)
        self.outcome.curve.append((step, seconds, mean))
        if last:
            self.outcome.accuracy, self.outcome.node_accuracy = mean, found
            distances = farthest(list(models.values())).tolist()
            self.outcome.node_spread = dict(zip(models, distances, strict=True))
        return mean


def spread(models: list[torch.Tensor]) -> float:
    """The largest distance between two models; 0 if there are fewer than two."""
    return float(farthest(models).max()) if models else 0.0


def farthest(models: list[torch.Tensor]) -> torch.Tensor:
    """Each model's distance from the model farthest from it. `models` must not be empty."""
    count, first = len(models), models[0]
    found = torch.zeros(count, dtype=torch.float64)
    if all(torch.equal(first, other) for other in models[1:]):
        return found
    distances = torch.pdist(torch.stack(models).double())
    for ends in torch.triu_indices(count, count, 1):
        found.scatter_reduce_(0, ends, distances, "amax")
    return found
