# SPDX-License-Identifier: MIT
"""The source that names the parameters whose gradients stay non-finite."""

from __future__ import annotations

from byzccl import _C
from byzccl._base.interrupts import tolerating_errors
from byzccl._monitor.findings import Finding
from byzccl._monitor.monitor import Monitor, Source, Step


def _names_of(monitor: Monitor, ids: set[int]) -> list[str]:
    with tolerating_errors():  # The program may have dropped the model.
        parameters = {} if monitor.model is None else monitor.model().parameters
        return [name for name, each in parameters.items() if id(each) in ids]
    return []


class LastingGradients(Source):
    name = "lasting gradients"

    def __init__(self, enforces: bool) -> None:
        self.cores: list[_C.NonFiniteGradients] = []
        """There is one for each set of ranks with which this one reduces gradients."""
        self.ids: set[int] = set()
        """Those of the parameters that were found so far."""
        self._notices = _C.LastingNotices(enforces)

    def are_sought(self) -> bool:
        """Returns whether the last step has looked for them, as it does after a failure."""
        return any(core.is_on for core in self.cores)

    def after_update(self, was_applied: bool) -> None:
        for core in self.cores:
            if found := set(map(id, core.end_update(was_applied))):
                self.ids |= found
                self._notices.note(found, core.isolates)

    def after_step(self, monitor: Monitor, step: Step) -> list[Finding]:
        if not self.ids:
            return []
        return self._notices.after_step(
            monitor.core, step.number, lambda ids: _names_of(monitor, ids)
        )
