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
from byzccl._monitor.optimizers import Optimizers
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
        self._release_scalers: Callable[[], object] | None = None

    def _look_for_scaler(self, optimizers: Optimizers) -> None:
        """It looks until the next update has ended."""
        cores = self.cores

        @outside_compiler
        def see(_: object, optimizer: object, has_ended: bool) -> None:
            if isinstance(optimizer, Optimizer) and optimizer in optimizers:
                for core in cores:
                    core.note_loss_scaler()

        if self._release_scalers is None:
            self._release_scalers = weakref.finalize(self, around_scaled_step(see))

    def _stop_looking(self) -> None:
        if self._release_scalers is not None:
            self._release_scalers()
        self._release_scalers = None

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
        if self.cores and any(each.broken and not each.failed for each in step.reports):
            self._look_for_scaler(monitor.optimizers)
        shown = [core.take_shown_overflow() for core in self.cores]
        found: list[Finding] = [Notice("overflow-shown", step.number)] if any(shown) else []
        if self.ids:
            found += self._notices.after_step(
                monitor.core, step.number, lambda ids: _names_of(monitor, ids)
            )
        return found

    def before_close(self, monitor: Monitor) -> list[Finding]:
        self._stop_looking()
        return []
