# SPDX-License-Identifier: MIT
"""The source that notices a long run of updates whose gradients were discarded or not finite."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from byzccl._health.findings import Damaged, Finding, Notice, Passed, Revoked
from byzccl._health.monitor import Inspection, Monitor, Step

LONG_RUN, LONG_START = 25, 100
"""A GradScaler skips fewer updates in a row: after its first success, and before it."""
MOST_LOST = 50
"""After so many, momentum and weight decay alone have moved the model too far to call it clean."""
_ASSUMED_PASSES = 10
"""The reductions of one update, until an update has shown their number."""


class LostUpdates(Inspection):
    """All ranks see the reductions. What only some have seen reaches the others in a check."""

    name = "lost updates"

    def __init__(self) -> None:
        self.own_run: Callable[[], int] = int
        """Returns the updates in a row that this rank has lost after the reduction."""
        self._lost = self._non_finite = 0
        """The steps in a row with such a reduction."""
        self._long_run = LONG_START
        self._has_learned = self._is_damaged = self._has_loaded = False

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        self._has_loaded = False
        is_non_finite = any(each.failed for each in step.reports)
        if not is_non_finite and not any(each.check.discarded for each in step.reports):
            self._lost, self._non_finite, self._has_learned, self._long_run = 0, 0, True, LONG_RUN
            return
        optimizers = monitor.optimizers
        passes = optimizers.reductions_per_update() or _ASSUMED_PASSES
        self._lost, self._non_finite = self._lost + 1, (self._non_finite + 1) * is_non_finite
        if self._non_finite >= passes * self._long_run:
            self._long_run *= 10
            yield Notice("non-finite-steps", step.number, {"count": self._non_finite})
        limit = LONG_START if optimizers.has_scaler and not self._has_learned else MOST_LOST
        if self._lost >= passes * limit:
            yield from self.give_up(step.number, step.number + 1 - self._lost, limit)

    def give_up(self, step: int, first: int, count: int) -> Iterator[Finding]:
        """Lets no step after `first` be clean, until a checkpoint is loaded."""
        if not self._is_damaged:
            self._is_damaged = True
            yield Revoked(first + 1)
            yield Damaged(step, Notice("updates-lost", step, {"count": count}))

    def report(self, monitor: Monitor, step: int) -> tuple[int, int]:
        """Returns the length of the run, and its first step."""
        count = max(0 if self._has_loaded else self.own_run(), MOST_LOST * self._is_damaged)
        return count, max(0, step - count * (monitor.optimizers.reductions_per_update() or 1))

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        return max(reports.values())

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        count, first = merged
        if count >= MOST_LOST:
            yield from self.give_up(step, first, count)
        elif not self._is_damaged:
            yield Passed(step)

    def after_load(self) -> None:
        self._lost, self._non_finite, self._is_damaged, self._has_loaded = 0, 0, False, True
