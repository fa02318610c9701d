# SPDX-License-Identifier: MIT
"""The step that the advice on checkpoints refers to. csrc/health/advice.hpp words that advice."""

from __future__ import annotations

from typing import NamedTuple

from byzccl import _C


class Moment(NamedTuple):
    """The beginning of a checked step, in each unit by which a checkpoint can be chosen."""

    step: int
    time: float | None = None
    """A Unix time before the step's update."""
    optimizer_step: int | None = None
    """The updates of the model so far; None if they were not counted."""

    def is_after(self, other: Moment) -> bool:
        return _C.is_after(self, other)

    def __str__(self) -> str:
        return _C.moment_text(self)
