# SPDX-License-Identifier: MIT
"""Predicts the reductions of a step, so that the ranks can agree on all of them at once."""

from __future__ import annotations

import torch

Shape = tuple[int, torch.dtype]


class Series:
    """The reductions on one communicator, which are expected to be those of the step before."""

    def __init__(self) -> None:
        self._current: list[Shape] = []
        self._last: list[Shape] = []
        self._equal_steps = 0
        self._required_steps = 1

    def begin_step(self) -> None:
        if not self._current:
            return
        if self._current != self._last:
            # A wrong prediction wastes a reduction, so a model that varies gets ever fewer.
            if self._equal_steps >= self._required_steps:
                self._required_steps *= 2
            self._equal_steps = 0
        self._equal_steps += 1
        self._last, self._current = self._current, []

    def add(self, gradient: torch.Tensor) -> list[Shape]:
        """Returns the shapes of this reduction and the step's later ones, or [] if unknown."""
        index = len(self._current)
        self._current.append((gradient.numel(), gradient.dtype))
        is_steady = self._equal_steps >= self._required_steps
        return self._last[index:] if is_steady and self._current == self._last[: index + 1] else []
