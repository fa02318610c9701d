# SPDX-License-Identifier: MIT
"""The source that tells the Driver of a robustified model's updates, and of its loss scaler."""

from __future__ import annotations

import weakref
from collections.abc import Callable

from torch.optim import Optimizer

from byzccl import _C
from byzccl._monitor.job import Job
from byzccl._monitor.monitor import Inspection, Monitor, Step
from byzccl._monitor.optimizers import Optimizers
from byzccl._monitor.sources.update_ends import UpdateEnds
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.progress import around_scaled_step


class Updates(Inspection):
    name = "lost updates"
    """The name of the inspection that in_core() returns."""

    def __init__(self, job: Job) -> None:
        self._driver = job.monitor.driver
        self._gradients: list[_C.NonFiniteGradients] = []
        self._ends = UpdateEnds(
            job.optimizers, job.next_step, self._driver.after_update, self._after_update
        )
        self.lasting: set[int] = set()
        """The ids of the parameters whose gradients have proved to stay non-finite."""
        self._release_scalers: Callable[[], object] | None = None

    def follow(self, gradients: _C.NonFiniteGradients) -> None:
        """Call it for each set of ranks with which this one reduces gradients."""
        self._gradients.append(gradients)
        self._driver.follow(gradients)

    def before_step(self, monitor: Monitor) -> tuple[()]:
        self._ends.before_step(looks_for_skips=self._driver.was_non_finite())
        return ()

    def after_step(self, monitor: Monitor, step: Step) -> tuple[()]:
        if self._gradients and any(each.broken and not each.failed for each in step.reports):
            self._look_for_scaler(monitor.optimizers)
        return ()

    def _after_update(self, was_applied: bool) -> None:
        self._stop_looking()
        self.lasting.update(map(id, self._driver.find_lasting(was_applied)))

    def _look_for_scaler(self, optimizers: Optimizers) -> None:
        """Watches for a GradScaler until the update ends, because one must see each overflow."""
        gradients = self._gradients

        @outside_compiler
        def see(_: object, optimizer: object, has_ended: bool) -> None:
            if isinstance(optimizer, Optimizer) and optimizer in optimizers:
                for each in gradients:
                    each.note_loss_scaler()

        if self._release_scalers is None:
            self._release_scalers = weakref.finalize(self, around_scaled_step(see))

    def _stop_looking(self) -> None:
        if self._release_scalers is not None:
            self._release_scalers()
        self._release_scalers = None

    def in_core(self, monitor: Monitor) -> _C.Inspection:
        return self._driver.lost_updates()

    def after_load(self) -> None:
        self._ends.clear()

    def before_close(self, monitor: Monitor) -> tuple[()]:
        self._stop_looking()
        return ()
