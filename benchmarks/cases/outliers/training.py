# SPDX-License-Identifier: MIT
"""Trains one MLP for each reducer and optimizer, on the same batches of simulated ranks."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

import numpy as np
import torch

from benchmarks.cases.outliers.scenarios import Fault, Scenario
from benchmarks.cases.outliers.tasks import Array, Batch, normal
from byzccl import _C

OPTIMIZERS = tuple(itertools.product(("SGD", "AdamW"), (False, True)))
"""The name, and whether the gradient's norm is clipped to 1. SGD has a momentum of 0.9."""
_STEPS_PER_DRAW = 50
_WARM_UP_STEPS = 20

Reduce = Callable[[Array], bool]
"""Writes the result [d] of a step, and returns whether it has altered a gradient."""
Reducer = Callable[[Array, Sequence[int], Scenario], Reduce]
"""Takes the memory [n, d] of the ranks' vectors, and the columns that separate the buckets."""


def plain_mean(x: Array, edges: Sequence[int], scenario: Scenario) -> Reduce:
    def reduce(result: Array) -> bool:
        x.mean(0, out=result)
        return False

    return reduce


def against_faults(x: Array, edges: Sequence[int], scenario: Scenario) -> Reduce:
    rule = _C.Rule(_C.rule_against("faults", scenario.n))
    budget = _C.StepBudget(scenario.momentum > 0)
    buckets = [(torch.from_numpy(x[:, a:b]), slice(a, b)) for a, b in itertools.pairwise(edges)]

    def reduce(result: Array) -> bool:
        budget.begin_step()
        is_altered = False
        for bucket, columns in buckets:
            mean, report = _C.aggregate_with_budget(budget, bucket, rule)
            result[columns] = mean.numpy()
            is_altered |= bool(report.flagged)
        return is_altered

    return reduce


def against_attackers(x: Array, edges: Sequence[int], scenario: Scenario) -> Reduce:
    rule = _C.Rule(_C.rule_against("attackers", scenario.n))
    history, stack = _C.HistoryFilter(0), torch.from_numpy(x)

    def reduce(result: Array) -> bool:
        mean, report = history.aggregate(stack, rule, 0)
        result[:] = mean.numpy()
        return bool(report.flagged) or report.filter_stood_aside

    return reduce


class _Models:
    """Equal MLPs, whose flat parameters [runs, d] begin with the last layer, as under DDP."""

    def __init__(self, scenario: Scenario, runs: int, rng: np.random.Generator) -> None:
        self._task = scenario.task
        offset = self._task.start(rng)
        inputs, hidden, outputs = self._task.sizes
        self._shapes = (1, outputs), (hidden, outputs), (1, hidden), (inputs, hidden)
        self.ends = [0, *itertools.accumulate(rows * columns for rows, columns in self._shapes)]
        d = self.ends[-1]
        first = rng.uniform(-1, 1, d) / np.where(np.arange(d) < self.ends[2], hidden, inputs) ** 0.5
        first[0] += offset
        self.parameters = np.tile(first.astype(np.float32), (runs, 1))
        self.gradients = np.zeros((runs, scenario.n, d), np.float32)
        self._layers = self._split(self.parameters[:, None])
        self._layer_gradients = self._split(self.gradients)

    def _split(self, flat: Array) -> list[Array]:
        places = zip(itertools.pairwise(self.ends), self._shapes, strict=True)
        return [flat[..., a:b].reshape(*flat.shape[:-1], *shape) for (a, b), shape in places]

    def __call__(self, x: Array) -> Array:
        b2, w2, b1, w1 = (layer[:, 0] for layer in self._layers)
        return np.add(np.maximum(x @ w1 + b1, 0) @ w2, b2)

    def backward(self, batch: Batch, runs: slice, ranks: slice) -> None:
        """Computes the gradients of these runs and ranks from the batches of all ranks."""
        x, y, weight = (each[ranks] for each in batch)
        b2, w2, b1, w1 = (layer[runs] for layer in self._layers)
        hidden = np.maximum(x @ w1 + b1, 0)
        dz = self._task.slope(hidden @ w2 + b2, y) * (weight / x.shape[1])
        dh = (dz @ w2.swapaxes(-1, -2)) * (hidden > 0)
        ones = np.ones((1, x.shape[1]), np.float32)
        found = ones @ dz, hidden.swapaxes(-1, -2) @ dz, ones @ dh, x.swapaxes(-1, -2) @ dh
        for gradient, value in zip(self._layer_gradients, found, strict=True):
            gradient[runs, ranks] = value

    def strike(
        self, fault: Fault, batch: Batch, runs: slice, rank: int, rng: np.random.Generator
    ) -> None:
        (x, y, weight), own = batch, self.gradients[runs, rank]
        match fault.kind:
            case "targets":
                self.backward((x, y * fault.size, weight), runs, slice(rank, rank + 1))
            case "inputs":
                self.backward((x * fault.size, y, weight), runs, slice(rank, rank + 1))
            case "scale":
                own *= fault.size
            case "noise":
                own += fault.size * normal(rng, own.shape[1])
            case "bit":
                own.view(np.int32)[:, rng.integers(own.shape[1])] ^= 1 << int(fault.size)


class _Optimizers:
    """OPTIMIZERS in turn for the rows of `parameters`, with a warm-up and a linear decay."""

    def __init__(self, parameters: Array, scenario: Scenario) -> None:
        self._parameters, self._steps = parameters, scenario.steps
        each = OPTIMIZERS * (len(parameters) // len(OPTIMIZERS))
        self._is_adam = np.array([[name == "AdamW"] for name, _ in each])
        self._clips = np.array([[clips] for _, clips in each])
        self._rates = np.array(scenario.task.rates, np.float32)[self._is_adam.astype(int)]
        self._sum, self._squares = np.zeros_like(parameters), np.zeros_like(parameters)

    def step(self, step: int, gradients: Array) -> None:
        """Takes a gradient that is not finite as zero, so that one NaN does not decide a run."""
        g = np.where(np.isfinite(gradients).all(1, keepdims=True), gradients, 0)
        g *= np.where(self._clips, np.minimum(1, 1 / np.linalg.norm(g, axis=1, keepdims=True)), 1)
        self._sum = 0.9 * self._sum + g
        self._squares = 0.999 * self._squares + g * g
        mean = self._sum * (0.1 / (1 - 0.9 ** (step + 1)))
        square = self._squares * (0.001 / (1 - 0.999 ** (step + 1)))
        of_adam = mean / (np.sqrt(square) + 1e-8) + 0.01 * self._parameters
        schedule = min(1, (step + 1) / _WARM_UP_STEPS) * min(1, 2.05 - 2 * step / self._steps)
        self._parameters -= self._rates * schedule * np.where(self._is_adam, of_adam, self._sum)


@np.errstate(all="ignore")  # Runs may diverge.
def train(scenario: Scenario, reducers: Sequence[Reducer], seed: int) -> tuple[Array, Array]:
    """Returns the test errors and the altered steps, each [1 + reducers, optimizers].

    The first row is the plain mean without the faults.
    """
    rng, fault_rng = np.random.default_rng([seed, 0]), np.random.default_rng([seed, 1])
    of_runs = [each for each in (plain_mean, *reducers) for _ in OPTIMIZERS]
    models = _Models(scenario, len(of_runs), rng)
    optimizers = _Optimizers(models.parameters, scenario)
    edges = models.ends[:: 4 // scenario.buckets]
    sent, results = np.zeros_like(models.gradients), np.zeros_like(models.parameters)
    reduces = [each(x, edges, scenario) for each, x in zip(of_runs, sent, strict=True)]
    hits = [(each, each.hits(fault_rng, scenario.steps, scenario.n)) for each in scenario.faults]
    altered = np.zeros(len(of_runs), int)

    for step in range(scenario.steps):
        if (k := step % _STEPS_PER_DRAW) == 0:
            x, y, weight = scenario.task.draw(rng, _STEPS_PER_DRAW, scenario.n, scenario.batch)
        batch = x[k], y[k], weight[k]
        models.backward(batch, slice(None), slice(None))
        for fault, where in hits:
            for rank in np.flatnonzero(where[step]).tolist():
                models.strike(fault, batch, slice(len(OPTIMIZERS), None), rank, fault_rng)
        if step > 0 and scenario.momentum > 0:
            sent += (1 - scenario.momentum) * (models.gradients - sent)
        else:
            sent[:] = models.gradients
        altered += [reduce(result) for reduce, result in zip(reduces, results, strict=True)]
        optimizers.step(step, results)

    errors = np.nan_to_num(scenario.task.errors(rng, models), nan=np.inf, posinf=np.inf)
    return errors.reshape(-1, len(OPTIMIZERS)), altered.reshape(-1, len(OPTIMIZERS))
