# SPDX-License-Identifier: MIT
"""Gives a robustified model's steps and updates to torch_ext/csrc/replicas/driver.hpp."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping

from torch.optim import Optimizer

from byzccl import _C
from byzccl._base.interrupts import tolerating_errors
from byzccl._monitor.job import Job
from byzccl._monitor.monitor import Inspection, Monitor, Step
from byzccl._monitor.optimizers import Optimizers
from byzccl._monitor.sources.finite_values import FiniteValues
from byzccl._monitor.sources.update_ends import UpdateEnds
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.progress import around_scaled_step


class Driver(Inspection):
    """The C++ Driver calls back search(), checks_now() and names_of()."""

    name = "lost updates"
    """The name of the inspection that in_core() returns."""

    def __init__(
        self, job: Job, values: FiniteValues, gradients: list[_C.NonFiniteGradients], enforces: bool
    ) -> None:
        """`gradients` gets an entry for each set of ranks with which this one reduces them."""
        self._core, self._values, self._gradients = _C.Driver(enforces), values, gradients
        self._exclusions = job.exclusions
        self._ends = UpdateEnds(
            job.optimizers, job.next_step, self._core.after_update, self._after_update
        )
        self.lasting: set[int] = set()
        """The ids of the parameters whose gradients have proved to stay non-finite."""
        self.own_run: Callable[[], int] = int
        """Returns the updates in a row that this rank has lost after the reduction."""
        self.follow_suspect: Callable[[], bool] = bool
        """Makes the next step a check. Returns False if the job has no checks."""
        self._release_scalers: Callable[[], object] | None = None

    def before_step(self, monitor: Monitor) -> tuple[()]:
        self._ends.before_step(looks_for_skips=self._core.was_non_finite())
        return ()

    def after_step(self, monitor: Monitor, step: Step) -> tuple[()]:
        if self._gradients and any(each.broken and not each.failed for each in step.reports):
            self._look_for_scaler(monitor.optimizers)
        is_on = any(each.is_on for each in self._gradients)
        # Each flag must be reset, and any() would stop at the first.
        has_shown = sum(each.take_shown_overflow() for each in self._gradients) > 0
        self._core.after_reduction(self, monitor, step, self.own_run(), is_on, has_shown)
        return ()

    def _after_update(self, was_applied: bool) -> None:
        self._stop_looking()
        for each in self._gradients:
            if found := set(map(id, each.end_update(was_applied))):
                self.lasting |= found
                self._core.note_lasting(found, each.isolates)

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

    def search(self, monitor: Monitor) -> _C.Damage | None:
        """The thread that follows the replays of a CUDA graph must not wait for the device."""
        return None if self._exclusions.are_fixed else self._values.search_if_possible(monitor)

    def checks_now(self, monitor: Monitor) -> bool:
        return monitor.repairs() and self.follow_suspect()

    def names_of(self, monitor: Monitor, ids: set[int]) -> list[str]:
        with tolerating_errors():  # The program may have dropped the model.
            parameters = {} if monitor.model is None else monitor.model().parameters
            return [name for name, each in parameters.items() if id(each) in ids]
        return []

    def in_core(self, monitor: Monitor) -> _C.Inspection:
        return self._core.inspection()

    def metrics(self) -> Mapping[str, float]:
        return self._core.metrics()

    def counters(self) -> Mapping[str, int]:
        return self._core.counters()

    def resume(self, counters: Mapping[str, int]) -> None:
        self._core.resume(dict(counters))

    def after_load(self) -> None:
        self._core.after_load()
        self._ends.clear()

    def before_close(self, monitor: Monitor) -> tuple[()]:
        self._stop_looking()
        return ()
