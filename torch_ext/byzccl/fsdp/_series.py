# SPDX-License-Identifier: MIT
"""Predicts the reductions of a step, so that the ranks can agree on all of them at once."""

from __future__ import annotations

from itertools import takewhile

import torch

Shape = tuple[int, torch.dtype]
"""The elements of a gradient, and the type of its result."""
_Call = tuple[Shape, torch.dtype | None, bool]
"""It also has the gradient's type, if that is narrower, and whether any of its step may be."""


class Series:
    """The reductions on one communicator, which are expected to be those of the step before."""

    def __init__(self) -> None:
        self._current: list[_Call] = []
        self._last: list[_Call] = []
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

    def add(self, gradient: torch.Tensor, result: torch.dtype, may_narrow: bool) -> list[Shape]:
        """Returns the shapes of this reduction and the step's later ones, or [] if unknown.

        One header has one narrow type, so the list ends where that changes. A step that differs in
        `may_narrow` departs from the last one at once, and not on this rank alone in a later call.
        """
        index = len(self._current)
        narrow = None if gradient.dtype == result else gradient.dtype
        self._current.append(((gradient.numel(), result), narrow, may_narrow))
        is_steady = self._equal_steps >= self._required_steps
        if not is_steady or self._current != self._last[: index + 1]:
            return []
        return [call[0] for call in takewhile(lambda x: x[1] == narrow, self._last[index:])]
