# SPDX-License-Identifier: MIT
"""Gradients and accuracy of models that are stored as flat vectors [d]."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from torch import nn
from torch.func import functional_call, grad, vmap

from byzccl.lab.experiment import Experiment
from byzccl.lab.systems.requests import Gradient


class Task:
    """A model architecture, which interprets a flat vector [d] as its trainable parameters.

    Frozen parameters stay in the module, where no rule, attack or weight decay reaches them.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        trainable = {name: p for name, p in module.named_parameters() if p.requires_grad}
        self.names = list(trainable)
        self.shapes = [p.shape for p in trainable.values()]
        self.sizes = [p.numel() for p in trainable.values()]

    def start(self) -> torch.Tensor:
        """The trainable parameters [d] that the module was made with."""
        return torch.cat([self.module.get_parameter(n).detach().reshape(-1) for n in self.names])

    def module_at(self, model: torch.Tensor) -> nn.Module:
        """A copy of the module, whose trainable parameters are a copy of `model` [d]."""
        module = deepcopy(self.module)
        nn.utils.vector_to_parameters(model.clone(), map(module.get_parameter, self.names))
        return module

    def outputs(self, model: torch.Tensor, inputs: torch.Tensor) -> torch.Tensor:
        parts = zip(self.names, model.split(self.sizes), self.shapes, strict=True)
        parameters = {name: part.view(shape) for name, part, shape in parts}
        return functional_call(self.module, parameters, (inputs,))  # type: ignore[no-any-return]

    def loss(self, model: torch.Tensor, inputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(self.outputs(model, inputs), labels)

    def accuracy(self, model: torch.Tensor, inputs: torch.Tensor, labels: torch.Tensor) -> float:
        """Measures in evaluation mode, and then restores the mode that each layer had."""
        modes = [(layer, layer.training) for layer in self.module.modules()]
        self.module.eval()
        try:
            return count_right(partial(self.outputs, model), inputs, labels) / len(labels)
        finally:
            for layer, training in modes:
                layer.train(training)


@torch.no_grad()
def count_right(
    outputs: Callable[[torch.Tensor], torch.Tensor], inputs: torch.Tensor, labels: torch.Tensor
) -> int:
    """How many inputs have their largest output at their label. Batches limit the memory."""
    batches = zip(inputs.split(500), labels.split(500), strict=True)
    return sum(int((outputs(batch).argmax(1) == wanted).sum()) for batch, wanted in batches)


@dataclass
class Learner:
    """One node's training data and batch sampling.

    A batch depends only on the seed, the node, the step and the local step, so a node that skips
    steps or is asked twice still draws the same batch.
    """

    e: Experiment
    task: Task
    number: int  # the worker's index
    images: torch.Tensor  # [count, channels, side, side]
    labels: torch.Tensor  # [count]

    def batch(self, step: int, turn: int) -> tuple[torch.Tensor, torch.Tensor]:
        random = np.random.default_rng([self.e.seed, self.number, step, turn])
        drawn = torch.from_numpy(random.integers(0, len(self.labels), self.e.batch))
        return self.images[drawn], self.labels[drawn]

    def gradient(self, wanted: Gradient) -> torch.Tensor:
        """The gradient [d]. With several local steps, it is their total update divided by lr."""
        model = wanted.model
        lr = self.e.lr_at(wanted.step)
        # Dropout must differ between nodes, and must not depend on the engine or the schedule.
        seeds = np.random.SeedSequence([self.e.seed, self.number], spawn_key=[wanted.step])
        torch.default_generator.manual_seed(int(seeds.generate_state(1)[0]))
        for turn in range(self.e.local_steps):
            leaf = model.detach().requires_grad_()
            loss = self.task.loss(leaf, *self.batch(wanted.step, turn))
            (found,) = torch.autograd.grad(loss, leaf)
            if self.e.local_steps == 1:
                return found
            model = model - lr * found
        return moved(wanted.model, model, lr)


def gradients(learners: list[Learner], wanted: list[Gradient]) -> torch.Tensor:
    """The gradients [k, d] of k nodes, vectorized.

    They equal those of Learner.gradient() up to rounding and the draws of random layers.
    """
    e, task = learners[0].e, learners[0].task
    starts = torch.stack([one.model for one in wanted])
    lrs = torch.tensor([e.lr_at(one.step) for one in wanted])[:, None]
    models = starts
    for turn in range(e.local_steps):
        pairs = zip(learners, wanted, strict=True)
        batches = [learner.batch(one.step, turn) for learner, one in pairs]
        images = torch.stack([images for images, _ in batches])
        labels = torch.stack([labels for _, labels in batches])
        found = vmap(grad(task.loss), randomness="different")(models, images, labels)
        if e.local_steps == 1:
            return found  # type: ignore[no-any-return]
        models = models - lrs * found
    return torch.stack([
        moved(start, model, float(lr)) for start, model, lr in zip(starts, models, lrs, strict=True)
    ])  # fmt: skip


def moved(start: torch.Tensor, end: torch.Tensor, lr: float) -> torch.Tensor:
    """The gradient that moves `start` to `end` in one step; zero if lr is zero."""
    return (start - end) / lr if lr > 0 else torch.zeros_like(start)
