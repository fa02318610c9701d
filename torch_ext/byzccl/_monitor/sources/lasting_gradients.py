# SPDX-License-Identifier: MIT
"""The source that names the parameters whose gradients stay non-finite.

It also tells the reductions of a GradScaler, which must see the overflows that they exclude.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable

from torch.optim import Optimizer

from byzccl import _C
from byzccl._base.interrupts import tolerating_errors
from byzccl._monitor.findings import Finding, Notice
from byzccl._monitor.monitor import Monitor, Source, Step
from byzccl._monitor.optimizers import ModelOptimizers
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.progress import around_scaled_step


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
        self._stop_looking: Callable[[], object] = lambda: None

    def look_for_scaler(self, optimizers: ModelOptimizers) -> None:
        """It looks until the first update has ended."""
        self._optimizers = optimizers
        see = weakref.WeakMethod(self._see_scaler)
        release = around_scaled_step(lambda _, optimizer, __: (call := see()) and call(optimizer))
        self._stop_looking = weakref.finalize(self, release)

    @outside_compiler
    def _see_scaler(self, optimizer: object) -> None:
        if isinstance(optimizer, Optimizer) and self._optimizers.holds_parameters(optimizer):
            for core in self.cores:
                core.note_loss_scaler()

    def are_sought(self) -> bool:
        """Returns whether the last step has looked for them, as it does after a failure."""
        return any(core.is_on for core in self.cores)

    def after_update(self, was_applied: bool) -> None:
        self._stop_looking()
        for core in self.cores:
            if found := set(map(id, core.end_update(was_applied))):
                self.ids |= found
                self._notices.note(found, core.isolates)

    def after_step(self, monitor: Monitor, step: Step) -> list[Finding]:
        shown = [core.take_shown_overflow() for core in self.cores]
        found: list[Finding] = [Notice("overflow-shown", step.number)] if any(shown) else []
        if self.ids:
            found += self._notices.after_step(
                monitor.core, step.number, lambda ids: _names_of(monitor, ids)
            )
        return found
