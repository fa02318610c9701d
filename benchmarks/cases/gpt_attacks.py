# SPDX-License-Identifier: MIT
"""Trains the GPT of docs/examples/train_gpt.py beside a rank that hides a bias in the noise.

Four ranks are simulated in one process. The last one is the attacker, and knows the others'
gradients.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor

import byzccl
from benchmarks.harness.results import Row
from docs.examples import train_gpt

RANKS = 4
RULE = "arc+nnm+geometric_median(f=1)"


class Attacker:
    """Pulls the gains of the last normalization layer toward zero, or bursts uphill."""

    def __init__(self, model: train_gpt.GPT) -> None:
        self._model = model

    def _direction(self) -> Tensor:
        gains = self._model.head[0].weight
        parts = [p.detach().sign().flatten() * (p is gains) for p in self._model.parameters()]
        return F.normalize(torch.cat(parts), dim=0)

    def craft(self, attack: str, honest: Tensor, step: int) -> Tensor:
        distances = F.pdist(honest)
        if attack == "steady":  # as far from the honest mean as an honest one is from the true mean
            return honest.mean(0) + distances.mean() / math.sqrt(2) * self._direction()
        craft = partial(byzccl.attack.craft, n=RANKS, f=1, rank=RANKS - 1, step=step)
        if attack == "burst":
            return craft(honest, attack)
        # The library does not know the model. It deviates against the mean, so it gets two vectors
        # that are as far apart as the honest ones, and whose mean points away from the target.
        pair = torch.outer(torch.tensor([0, -distances.max()]), self._direction())
        return honest.mean(0) + craft(pair, f"{attack}(perturbation=unit)") - pair.mean(0)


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
            stack[-1] = attacker.craft(attack, stack[:-1], step)
        gradients = combine(stack).split([p.numel() for p in parameters])
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient.view_as(parameter)
        train_gpt.update(model, optimizer, step, steps)
    return round(model(validation_rows).item(), 4)


def gpt_attacks(
    attack: str, steps: int, seed: int, variants: tuple[str, ...] = ("mean", "rule", "recipe")
) -> Iterator[Row]:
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
    for name in variants:
        loss = _train(ways[name], attack, steps, seed)
        yield {"variant": name, "loss": loss, "left_out": len(left_out)}
