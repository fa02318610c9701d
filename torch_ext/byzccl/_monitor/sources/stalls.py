# SPDX-License-Identifier: MIT
"""Lets the Driver look for damage ahead of the next check, after zero, huge or NaN gradients.

csrc/health/inspections/stalls.hpp decides when to look, and what follows.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from torch.optim import Optimizer

from byzccl import _C
from byzccl._base.interrupts import tolerating_errors
from byzccl._collectives.store_meeting import meet
from byzccl._monitor.monitor import Monitor
from byzccl._monitor.sources.finite_values import FiniteValues
from byzccl._torch.optim import local_gradients
from byzccl._torch.tensors import is_capturing
from byzccl.errors import Error

_PERIOD = _C.STALL_PERIOD


class Stalls:
    """Its methods are the functions of Stalls::Loop."""

    def __init__(self, values: FiniteValues, is_replayed: Callable[[], bool] = bool) -> None:
        self._values, self._is_replayed = values, is_replayed
        self.follow_suspect: Callable[[], bool] = bool
        """Makes the next step a check. Returns False if the job has no checks."""

    def search(self, monitor: Monitor) -> _C.Damage | None:
        """The thread that follows the replays of a CUDA graph must not wait for the device."""
        return None if self._is_replayed() else self._values.search_if_possible(monitor)

    def check_now(self, monitor: Monitor) -> bool:
        return monitor.repairs() and self.follow_suspect()


class ObservedStalls(Stalls):
    """byzccl.verify() sees no reductions, so each rank measures its gradients once in a period."""

    def __init__(self, values: FiniteValues) -> None:
        super().__init__(values)
        self._gradients = _C.UpdateGuard()

    def after_update(self, optimizer: Optimizer, step: int) -> None:
        """A GPU has one more step to deliver the result, so the host does not wait."""
        if step % _PERIOD == _PERIOD - 1 and not is_capturing():
            with tolerating_errors():
                self._gradients.apply(local_gradients(optimizer), enforce=False, begins_update=True)

    def is_stalled(self) -> bool:
        counts = self._gradients.counts()
        return bool(counts.is_non_finite or counts.is_zero)

    def have_all_looked(self, monitor: Monitor, key: str) -> bool:
        ranks, interrupts, has_met = monitor.ranks, list[Exception](), monitor.store is None
        if monitor.store is not None:
            with suppress(Error):
                everyone = range(len(ranks.machines))
                has_met = meet(monitor.store, f"{key}/all", ranks.own, everyone, interrupts)
        if interrupts:
            raise interrupts[0]
        return has_met
