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
_MOST_PASSES = 256
"""No job is stopped on that assumption while a GradScaler may be skipping its first updates."""


class LostUpdates(Inspection):
    """All ranks see the reductions. What only some have seen reaches the others in a check."""

    name = "lost updates"

    def __init__(self) -> None:
        self.own_run: Callable[[], int] = int
        """Returns the updates in a row that this rank has lost after the reduction."""
        self._lost = self._non_finite = 0
        """The steps in a row with such a reduction."""
        self._long_run = LONG_START
        self._has_learned = self._is_damaged = False
        self._first: int | None = None
        """The step in which this rank's first run of too many lost updates has begun."""

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        if self._first is None and (run := self.own_run()) >= MOST_LOST:
            steps = run * (monitor.optimizers.reductions_per_update() or 1)
            self._first = max(0, step.number + 1 - steps)
        is_non_finite = step.has_failed(monitor.ranks)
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
        if is_non_finite and not optimizers.reductions_per_update():
            passes = _MOST_PASSES
        if self._lost >= passes * limit:
            yield from self.give_up(step.number, step.number + 1 - self._lost, limit)

    def give_up(self, step: int, first: int, count: int) -> Iterator[Finding]:
        """Lets no step after `first` be clean, until a checkpoint is loaded."""
        if not self._is_damaged:
            self._is_damaged, self._first = True, first
            yield Revoked(first + 1)
            yield Damaged(step, Notice("updates-lost", step, {"count": count}))

    def report(self, monitor: Monitor, step: int) -> int | None:
        return self._first

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        return min((first for first in reports.values() if first is not None), default=None)

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        if merged is not None:
            yield from self.give_up(step, merged, MOST_LOST)
        elif not self._is_damaged:
            yield Passed(step)

    def after_load(self) -> None:
        self._lost, self._non_finite, self._is_damaged, self._first = 0, 0, False, None
