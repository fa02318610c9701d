# SPDX-License-Identifier: MIT
"""The source that notices a long run of updates whose gradients were discarded or not finite."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from math import isinf
from typing import Any

from byzccl import _C
from byzccl._health.findings import Damaged, Finding, Notice, Passed, Revoked
from byzccl._health.monitor import Inspection, Monitor, Step
from byzccl._health.update_ends import UpdateEnds

LONG_RUN, LONG_START = 25, 100
"""A GradScaler skips fewer updates in a row: after its first success, and before it."""
MOST_LOST = 50
"""After so many, momentum and weight decay alone have moved the model too far to call it clean."""
_MOST_PASSES = 256
"""If no end of an update is seen, so many steps in a row without a gradient count as a lost one."""
_ASSUMED_PASSES = 10
"""The warning, which stops nothing, takes so many of those steps for an update."""


def _is_empty(report: _C.Report, has_subgroups: bool) -> bool:
    """Returns whether no value of the result is of use. Other subgroups see only its sum."""
    if report.check.discarded:
        return True
    if has_subgroups:
        return report.enforced and report.check.finding == "not_finite"
    return report.enforced and report.failed and all(isinf(x.typical_reach) for x in report.buckets)


def _has_no_gradient(step: Step, has_subgroups: bool) -> bool:
    """One wrong sum is enough, whereas NaN in only some reductions belongs to the program."""
    if any(each.check.discarded and each.check.wrong for each in step.reports):
        return True
    return bool(step.reports) and all(_is_empty(each, has_subgroups) for each in step.reports)


@dataclass
class _Update:
    """The steps since the last end of an update."""

    first: int
    steps: int = 0
    empty_steps: int = 0
    has_non_finite: bool = False

    def is_empty(self) -> bool:
        return self.steps > 0 and self.empty_steps == self.steps


@dataclass
class _Run:
    """The latest updates in a row that were lost."""

    first: int = 0
    updates: int = 0
    non_finite_steps: int = 0
    long_run: int = LONG_START
    has_learned: bool = False

    def add(self, update: _Update, was_skipped: bool) -> None:
        if not was_skipped and not update.is_empty():
            self.updates = self.non_finite_steps = 0
            if not update.has_non_finite or self.has_learned:
                self.has_learned, self.long_run = True, LONG_RUN
            return
        if self.updates == 0:
            self.first = update.first
        self.updates += 1
        self.non_finite_steps = self.non_finite_steps + update.steps if update.has_non_finite else 0

    def takes_warning(self, is_seen: bool) -> bool:
        """An update whose end was not seen may have stood for many, so its steps count too."""
        updates = self.updates if is_seen else self.non_finite_steps // _ASSUMED_PASSES
        is_due = min(updates, self.non_finite_steps) >= self.long_run
        if is_due:
            self.long_run *= 10
        return is_due

    def limit(self, was_skipped: bool) -> int:
        return LONG_START if was_skipped and not self.has_learned else MOST_LOST


class LostUpdates(Inspection):
    """An update is lost if it is skipped for NaN, or if none of its steps has given a gradient.

    All ranks see that alike. What only some have seen reaches the others in a check.
    """

    name = "lost updates"

    def __init__(
        self, ends: UpdateEnds | None = None, is_non_finite: Callable[[], bool] = bool
    ) -> None:
        """`is_non_finite` returns whether results may have NaN although no reduction has failed."""
        self.own_run: Callable[[], int] = int
        """Returns the updates in a row that this rank has lost after the reduction."""
        self._ends, self._is_non_finite = ends, is_non_finite
        self._update: _Update | None = None
        self._run = _Run()
        self._was_non_finite = self._is_damaged = False
        self._first: int | None = None
        """The step in which this rank's first run of too many lost updates has begun."""

    def before_step(self, monitor: Monitor) -> tuple[()]:
        if self._ends is not None:
            self._ends.before_step(looks_for_skips=self._was_non_finite)
        return ()

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        if self._first is None and (run := self.own_run()) >= MOST_LOST:
            steps = run * (monitor.optimizers.reductions_per_update() or 1)
            self._first = max(0, step.number + 1 - steps)
        for end in () if self._ends is None else self._ends.take_until(step.number):
            yield from self._end_update(step.number, end.was_skipped, is_seen=True)
        self._was_non_finite = step.has_failed(monitor.ranks) or self._is_non_finite()
        update = self._update = self._update or _Update(step.number)
        update.steps += 1
        update.empty_steps += _has_no_gradient(step, monitor.ranks.subgroups > 1)
        update.has_non_finite |= self._was_non_finite
        if (
            update.steps >= _MOST_PASSES
            and update.steps > monitor.optimizers.reductions_per_update()
        ):
            yield from self._end_update(step.number, was_skipped=False, is_seen=False)

    def _end_update(self, step: int, was_skipped: bool, is_seen: bool) -> Iterator[Finding]:
        update, self._update = self._update, None
        if update is None:
            return
        run = self._run
        run.add(update, was_skipped)
        if run.takes_warning(is_seen):
            yield Notice("non-finite-steps", step, {"count": run.non_finite_steps})
        if run.updates >= (limit := run.limit(was_skipped)):
            yield from self.give_up(step, run.first, limit)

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
        self._run.updates = self._run.non_finite_steps = 0
        self._update = self._first = None
        self._is_damaged = False
        if self._ends is not None:
            self._ends.clear()
