# SPDX-License-Identifier: MIT
"""The advice on checkpoints, as warnings, errors, `top` and `report` give it."""

from __future__ import annotations

import math
import time
from typing import NamedTuple


class Moment(NamedTuple):
    """The beginning of a checked step, in each unit by which a checkpoint can be chosen."""

    step: int
    time: float | None = None
    """A Unix time before the step's update."""
    optimizer_step: int | None = None
    """The updates of the model so far; None if they were not counted."""

    def is_after(self, other: Moment) -> bool:
        """The stages of a pipeline may count different numbers of reductions."""
        if self.optimizer_step is None or other.optimizer_step is None:
            return self.step > other.step
        return self.optimizer_step > other.optimizer_step

    def __str__(self) -> str:
        if self.optimizer_step is None:
            return f"step {self.step}"
        return f"optimizer step {self.optimizer_step}"


class RareFault(NamedTuple):
    """A fault that only some checks show, so that it may be older than the last clean step."""

    errors: int
    checks: int
    """Those after the first error. That one started them, and would bias the rate."""
    step: int
    optimizer_step: int | None
    """How far back the fault may reach."""

    @classmethod
    def estimate(cls, errors: int, checks: int, clean: Moment, every: int) -> RareFault:
        """At the rate `errors / checks`, one fault in 20 passes more checks than this allows."""
        passed = math.floor(math.log(0.05) / math.log(1 - errors / checks))
        step = max(0, clean.step - passed * every)
        updates = clean.optimizer_step and clean.optimizer_step * step // max(1, clean.step)
        return cls(errors, checks, step, updates)


def rarity(fault: RareFault | None) -> str:
    """Returns a remark to follow advice()."""
    if fault is None:
        return ""
    earliest = Moment(fault.step, None, fault.optimizer_step)
    return (
        f". The fault recurred in only {fault.errors} of {fault.checks} checks, so it may have "
        f"passed earlier ones, and may reach back to {earliest}"
    )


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
