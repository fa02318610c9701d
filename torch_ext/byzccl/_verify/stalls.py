# SPDX-License-Identifier: MIT
"""The source that looks for damage ahead of the next check, while gradients are zero or NaN.

Healthy jobs have such steps too, so each rank first reads only its own tensors. One that finds
damage says so in the store, where the others read it two steps later.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace

from torch.optim import Optimizer

from byzccl import _C
from byzccl._distributed.store_meeting import meet
from byzccl._health.findings import Damaged, Finding, Notice
from byzccl._health.finite_values import Damage, FiniteValues
from byzccl._health.interrupts import tolerating_errors
from byzccl._health.monitor import Monitor, Source, Step
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.optim import local_gradients
from byzccl._torch.tensors import is_capturing
from byzccl.errors import Error

_PERIOD, _DELAY = 4, 2


def _is_stalled(monitor: Monitor, step: Step) -> bool:
    reports = step.reports
    zero = (x for x in reports if (zeros := x.zeros) and len(zeros) == len(x.participating))
    if monitor.ranks.subgroups > 1:  # Only the check of a sum is the same on all ranks.
        zero = (x for x in reports if x.check.finding == "correct" and x.check.terms == 0)
    return step.has_failed(monitor.ranks) or 2 * len(list(zero)) > len(reports)


class Stalls(Source):
    """The reductions show a stall to all ranks at once."""

    name = "stalls"

    def __init__(self, values: FiniteValues, may_wait: Callable[[], bool] = lambda: True) -> None:
        """`may_wait` returns whether after_step() may wait for the device."""
        self._values, self._may_wait = values, may_wait
        self.check_now: Callable[[], None] | None = None
        """Makes the next step a check, if the job has checks."""
        self.has_non_finite: Callable[[], bool] = bool
        """Returns whether gradients may be NaN although their reductions do not fail."""
        self._periods = 0
        """The length of the stall. The looks become rare as it grows."""
        self._was_stalled = self._has_baseline = self._has_warned = False
        self._looked_at: int | None = None
        self._own = ""

    def _lasts(self, monitor: Monitor, step: Step) -> bool:
        return self._was_stalled and (_is_stalled(monitor, step) or self.has_non_finite())

    def _have_all_looked(self, monitor: Monitor, key: str) -> bool:
        return True

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        if not monitor.settings.verify_every and not self._has_baseline:
            self._has_baseline = True  # The first search shows which values are intended.
            self._look(monitor)
        if self._looked_at == step.number - _DELAY:
            yield from self._conclude(monitor, step.number)
        if step.number % _PERIOD == _PERIOD - 1:
            self._was_stalled = _is_stalled(monitor, step) or self.has_non_finite()
        elif step.number % _PERIOD == 0:
            self._periods = (self._periods + 1) * self._lasts(monitor, step)
            if self._periods.bit_count() == 1 and not monitor.record.damage:
                self._looked_at = step.number
                self._own = self._look(monitor)
                if self._own:
                    self._first(monitor, self._key(monitor), self._own)

    def _look(self, monitor: Monitor) -> str:
        """Returns this rank and its Damage as JSON, or "". The next check reports any error."""
        if self._may_wait() and not is_in_backward() and not is_capturing():
            with tolerating_errors():
                if (damage := self._values.search(monitor)) and damage.is_grave():
                    return json.dumps([monitor.ranks.own, damage])
        return ""

    def _key(self, monitor: Monitor) -> str:
        return f"stall/{monitor.record.resumptions}/{self._looked_at}"

    def _first(self, monitor: Monitor, key: str, own: str) -> tuple[int, Damage] | None:
        """Returns the result of _look() that has reached the store first."""
        if monitor.store is not None:
            with suppress(Error):
                own = monitor.store.put_first(key, own or "null")
        found = json.loads(own or "null")
        return None if found is None else (found[0], Damage(*found[1]))

    def _conclude(self, monitor: Monitor, step: int) -> Iterator[Finding]:
        if (found := self._first(monitor, key := self._key(monitor), self._own)) is None:
            return
        if self.check_now is not None and monitor.repairs():
            self.check_now()  # Only a comparison shows whether enough replicas are intact.
        elif self._have_all_looked(monitor, key):
            notice = found[1].notice(step, monitor.ranks.name([found[0]]))
            yield Damaged(step, notice, source=self._values.name)
        else:
            yield from self._warn(monitor, step, *found)

    def _warn(self, monitor: Monitor, step: int, rank: int, damage: Damage) -> Iterator[Notice]:
        if rank == monitor.ranks.own and not self._has_warned:
            self._has_warned = True
            yield replace(damage.notice(step, monitor.ranks.name([rank])), is_local=True)

    def resume(self, counters: Mapping[str, int]) -> None:
        self._periods, self._looked_at = 0, None
        self._was_stalled = self._has_baseline = self._has_warned = False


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

    def look_now(self, monitor: Monitor, step: int) -> Iterator[Notice]:
        """Only warns, because no check can follow while a GradScaler skips the updates."""
        if (own := self._look(monitor)) and (found := self._first(monitor, f"skips/{step}", own)):
            yield from self._warn(monitor, step, *found)

    def _lasts(self, monitor: Monitor, step: Step) -> bool:
        counts = self._gradients.counts()
        return bool(counts.is_non_finite or counts.is_zero)

    def _have_all_looked(self, monitor: Monitor, key: str) -> bool:
        ranks, interrupts, has_met = monitor.ranks, list[Exception](), monitor.store is None
        if monitor.store is not None:
            with suppress(Error):
                everyone = range(len(ranks.machines))
                has_met = meet(monitor.store, f"{key}/all", ranks.own, everyone, interrupts)
        if interrupts:
            raise interrupts[0]
        return has_met
