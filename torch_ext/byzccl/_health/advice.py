# SPDX-License-Identifier: MIT
"""The advice on checkpoints, as warnings, errors, `top` and `report` give it."""

from __future__ import annotations

import time
from typing import NamedTuple


class Moment(NamedTuple):
    """The beginning of a checked step, in each unit by which a checkpoint can be chosen."""

    step: int
    time: float | None = None
    """A Unix time before the step's update."""
    optimizer_step: int | None = None
    """The updates of the model so far; None if they were not counted."""

    def __str__(self) -> str:
        if self.optimizer_step is None:
            return f"step {self.step}"
        return f"optimizer step {self.optimizer_step}"


def date(seconds: float) -> str:
    """Rounds down, so that the text is never later than the time."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(min(max(0, seconds), 2**35)))


def advice(clean: Moment | None, *, has_device: bool = True) -> str:
    """Says where to restart, given the last clean step."""
    said = "Restart without it, from a checkpoint" if has_device else "Restart from a checkpoint"
    if clean is None:
        start = "this host joined the job" if has_device else "the job began on these hosts"
        return f"{said} that was saved before {start}: no passed check is on record"
    said += f" of {clean} or earlier, when all ranks last passed a check"
    return said if clean.time is None else f"{said} (saved before {date(clean.time)})"


def caveat(not_covered: str) -> str:
    """Returns a remark to follow a statement about the clean step."""
    return not_covered and f". The checks have not covered {not_covered}"


def unit(clean: Moment | None, reductions: int) -> str:
    """Returns a remark to follow advice(), if that could only count reductions."""
    if clean is None or not clean.step or clean.optimizer_step is not None or reductions <= 1:
        return ""
    return (
        f". These steps count reductions, of which this job has about {reductions} for each step "
        "of its optimizer"
    )
