# SPDX-License-Identifier: MIT
"""Trains the GPT of docs/examples/train_gpt.py beside a rank that hides a bias in the noise.

Four ranks are simulated in one process. The last one is the attacker, and knows the others'
gradients.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

import torch
import torch.nn.functional as F
from torch import Tensor

import byzccl
from benchmarks.harness.results import Row
from docs.examples import train_gpt

RANKS = 4
RULE = "arc+nnm+geometric_median(f=1)"


class Attacker:
    """Pulls the gains of the last normalization layer toward zero."""

    def __init__(self, model: train_gpt.GPT) -> None:
        self._model = model
        size = sum(parameter.numel() for parameter in model.parameters())
        self._noise = F.normalize(torch.randn(size).sign(), dim=0)
        self._steps = self._history = 0.0

    def _direction(self) -> Tensor:
        gains = self._model.head[0].weight
        parts = [p.detach().sign().flatten() * (p is gains) for p in self._model.parameters()]
        return F.normalize(torch.cat(parts), dim=0)

    def steady(self, honest: Tensor) -> Tensor:
        """Returns a vector as far from the honest mean as an honest one is from the true mean."""
        return honest.mean(0) + F.pdist(honest).mean() / math.sqrt(2) * self._direction()

    def adaptive(self, honest: Tensor) -> Tensor:
        """Returns a vector that stays just inside both limits of docs/rules.md, section 11.

        The bias holds the history's reach near 2.6 S. A second part changes its sign in every step,
        so it leaves no history, and raises the noise to about 2.4 S and with it Adam's denominator.
        """
        self._steps = 0.98**2 * self._steps + 1
        allowed = math.sqrt(2.25 * self._steps)
        bias, self._history = allowed - 0.98 * self._history, allowed
        self._noise = -self._noise
        deviation = bias * self._direction() + math.sqrt(2) * self._noise
        return honest.mean(0) + F.pdist(honest).max() * deviation


def _train(combine: Callable[[Tensor], Tensor], attack: str, steps: int, seed: int) -> float:
    """Returns the validation loss."""
    rows, validation_rows = train_gpt.read_text(None)
    torch.manual_seed(seed)
    model = train_gpt.GPT()
    parameters, attacker = list(model.parameters()), Attacker(model)
    optimizer = train_gpt.optimizer_of(model)
    for step in range(steps):
        stack = torch.empty(RANKS, sum(p.numel() for p in parameters))
        for rank in range(RANKS if attack == "none" else RANKS - 1):
            torch.default_generator.manual_seed((seed * steps + step) * RANKS + rank)
            loss = model(rows[torch.randint(len(rows), (16,))].long())
            stack[rank] = torch.cat([g.flatten() for g in torch.autograd.grad(loss, parameters)])
        if attack != "none":
            stack[-1] = getattr(attacker, attack)(stack[:-1])
        gradients = combine(stack).split([p.numel() for p in parameters])
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient.view_as(parameter)
        train_gpt.update(model, optimizer, step, steps)
    return round(model(validation_rows).item(), 4)


def gpt_attacks(attack: str, steps: int, seed: int) -> Iterator[Row]:
    """Yields the loss with the mean, with the attackers' rule alone, and with their recipe."""
    torch.set_num_threads(1)
    history, left_out = byzccl.HistoryFilter(seed), []

    def recipe(stack: Tensor) -> Tensor:
        result = history.aggregate(stack, RULE)
        assert history.report is not None
        left_out.extend(history.report.filtered)
        return result

    ways: dict[str, Callable[[Tensor], Tensor]] = {
        "mean": lambda stack: byzccl.aggregate(stack, "mean"),
        "rule": lambda stack: byzccl.aggregate(stack, RULE),
        "recipe": recipe,
    }
    for name, combine in ways.items():
        loss = _train(combine, attack, steps, seed)
        yield {"variant": name, "loss": loss, "left_out": len(left_out)}
