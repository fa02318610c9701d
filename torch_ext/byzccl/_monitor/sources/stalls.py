# SPDX-License-Identifier: MIT
"""The source that looks for damage ahead of the next check, while gradients are zero or NaN.

csrc/health/inspections/stalls.hpp decides when to look, and what follows.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from torch.optim import Optimizer

from byzccl import _C
from byzccl._base.interrupts import tolerating_errors
from byzccl._collectives.store_meeting import meet
from byzccl._monitor.findings import Finding
from byzccl._monitor.monitor import Monitor, Source, Step
from byzccl._monitor.sources.finite_values import FiniteValues
from byzccl._torch.optim import local_gradients
from byzccl._torch.tensors import is_capturing
from byzccl.errors import Error

_PERIOD = _C.STALL_PERIOD


class ObservedStalls(Source):
    """byzccl.verify() sees no reductions, so each rank measures its gradients once in a period."""

    name = "stalls"

    def __init__(self, values: FiniteValues) -> None:
        self._search = values.search_if_possible
        self._core, self._gradients = _C.Stalls(), _C.UpdateGuard()

    def resume(self, counters: Mapping[str, int]) -> None:
        self._core.resume()

    def after_update(self, optimizer: Optimizer, step: int) -> None:
        """A GPU has one more step to deliver the result, so the host does not wait."""
        if step % _PERIOD == _PERIOD - 1 and not is_capturing():
            with tolerating_errors():
                self._gradients.apply(local_gradients(optimizer), enforce=False, begins_update=True)

    def after_step(self, monitor: Monitor, step: Step) -> list[Finding]:
        return self._core.after_step(
            monitor.core,
            step.number,
            lambda: self._search(monitor),
            self._is_stalled,
            lambda key: _have_all_looked(monitor, key),
        )

    def look_now(self, monitor: Monitor, step: int, is_final: bool) -> list[Finding]:
        return self._core.look_now(monitor.core, step, lambda: self._search(monitor), is_final)

    def _is_stalled(self) -> bool:
        counts = self._gradients.counts()
        return bool(counts.is_non_finite or counts.is_zero)


def _have_all_looked(monitor: Monitor, key: str) -> bool:
    ranks, interrupts, has_met = monitor.ranks, list[Exception](), monitor.store is None
    if monitor.store is not None:
        with suppress(Error):
            everyone = range(len(ranks.machines))
            has_met = meet(monitor.store, f"{key}/all", ranks.own, everyone, interrupts)
    if interrupts:
        raise interrupts[0]
    return has_met
