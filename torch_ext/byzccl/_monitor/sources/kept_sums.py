# SPDX-License-Identifier: MIT
"""The source that tells byzccl.verify() of wrong sums that a robustified model has kept."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from byzccl._monitor.findings import Finding, Notice, Passed, WrongCollective
from byzccl._monitor.monitor import Inspection, Monitor, Step

_observers: weakref.WeakSet[KeptSums] = weakref.WeakSet()


def tell_observers(wrong: WrongCollective) -> WrongCollective:
    """Passes a finding on to the verifiers of this process, and returns it."""
    for each in () if wrong.is_contained else list(_observers):
        each.note(wrong)
    return wrong


class KeptSums(Inspection):
    """The model may span only some ranks, so all take the finding from their next check."""

    name = "kept sums"
    is_in_model_check = True

    def __init__(self) -> None:
        self._step = 0
        self._first: tuple[int, str, str] | None = None
        self._has_recurred = False
        self._judged: Any = None
        _observers.add(self)

    def after_step(self, monitor: Monitor, step: Step) -> Sequence[Finding]:
        self._step = max(0, step.number - 1)  # A GPU's reports are read one step late.
        return ()

    def note(self, wrong: WrongCollective) -> None:
        self._has_recurred = self._first is not None
        self._first = self._first or (self._step, wrong.operator, wrong.reason)

    def report(self, monitor: Monitor, step: int) -> Any:
        return self._first and [*self._first, self._has_recurred]

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        return min(filter(None, reports.values()), default=None)

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        if merged is None:
            yield Passed(step)
        elif merged != self._judged:
            since, operator, reason, recurs = self._judged = merged
            code = "wrong-collective-again" if recurs else "wrong-collective"
            notice = Notice(code, since, {"reason": reason})
            yield WrongCollective(since, operator, reason, notice, stops=recurs)
