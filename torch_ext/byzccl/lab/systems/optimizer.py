# SPDX-License-Identifier: MIT
"""The optimizer of a node that holds a model."""

from __future__ import annotations

import torch

from byzccl.lab.experiment import Experiment

# These are the defaults of torch.optim.AdamW.
BETA_1, BETA_2, EPSILON = 0.9, 0.999, 1e-8


class Optimizer:
    """The updates of torch.optim.SGD and torch.optim.AdamW, out of place.

    A model that was sent or recorded must not change, and gossip and contraction replace a node's
    model between two steps.
    """

    def __init__(self, e: Experiment) -> None:
        self.e = e
        self.updates = 0  # Skipped steps do not count in AdamW's bias correction.
        self.first_moment = self.second_moment = torch.zeros(())

    def step(self, model: torch.Tensor, gradient: torch.Tensor, step: int) -> torch.Tensor:
        """The model [d] after an update with the learning rate of `step`."""
        direction = self._adamw if self.e.optimizer == "adamw" else self._sgd
        return model - self.e.lr_at(step) * direction(model, gradient)

    def _sgd(self, model: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        if self.e.weight_decay:
            gradient = gradient + self.e.weight_decay * model
        if not self.e.optimizer_momentum:
            return gradient
        self.first_moment = self.e.optimizer_momentum * self.first_moment + gradient
        return self.first_moment

    def _adamw(self, model: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        beta = BETA_1 if self.e.optimizer_momentum is None else self.e.optimizer_momentum
        self.updates += 1
        self.first_moment = beta * self.first_moment + (1 - beta) * gradient
        self.second_moment = BETA_2 * self.second_moment + (1 - BETA_2) * gradient.square()
        mean = self.first_moment / (1 - beta**self.updates)
        square = self.second_moment / (1 - BETA_2**self.updates)
        return mean / (square.sqrt() + EPSILON) + self.e.weight_decay * model
