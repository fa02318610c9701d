# SPDX-License-Identifier: MIT
"""The source that notices a long run of updates whose gradients were discarded or not finite."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from byzccl import _C
from byzccl._monitor.findings import Finding
from byzccl._monitor.monitor import Inspection, Monitor, Step
from byzccl._monitor.sources.update_ends import UpdateEnds

LONG_RUN = _C.LONG_RUN
LONG_START = _C.LONG_START
MOST_LOST = _C.MOST_LOST


class LostUpdates(Inspection):
    """It feeds the class of csrc/health/inspections/lost_updates.hpp."""

    name = "lost updates"

    def __init__(self, ends: UpdateEnds, is_non_finite: Callable[[], bool] = bool) -> None:
        """`is_non_finite` returns whether results may have NaN although no reduction has failed."""
        self.own_run: Callable[[], int] = int
        """Returns the updates in a row that this rank has lost after the reduction."""
        self._ends, self._is_non_finite = ends, is_non_finite
        self._core = _C.LostUpdates()
        ends.note_end = self._core.note_end

    def before_step(self, monitor: Monitor) -> tuple[()]:
        self._ends.before_step(looks_for_skips=self._core.was_non_finite())
        return ()

    def after_step(self, monitor: Monitor, step: Step) -> list[Finding]:
        return self._core.after_step(
            monitor.core,
            step.number,
            step.reports,
            self.own_run(),
            self._is_non_finite(),
            monitor.optimizers.reductions_per_update,
        )

    def report(self, monitor: Monitor, step: int) -> Any:
        return self._core.report()

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        return self._core.merge(dict(reports))

    def judge(self, monitor: Monitor, step: int, merged: Any) -> list[Finding]:
        return self._core.judge(step, merged)

    def after_load(self) -> None:
        self._core.after_load()
        self._ends.clear()
