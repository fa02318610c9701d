# SPDX-License-Identifier: MIT
"""The source that compares replicas again after an update, if they have differed in a pass.

robustify reads the parameters before a forward pass. This source finds the end of the next update,
and csrc/health/inspections/confirmation.hpp decides.
"""

from __future__ import annotations

import weakref
from datetime import timedelta

import torch
from torch.optim import Optimizer

from byzccl import _C
from byzccl._collectives.store_meeting import PATIENCE
from byzccl._monitor.job import Job
from byzccl._monitor.monitor import Monitor, Source
from byzccl._monitor.optimizers import Listener, listen
from byzccl._monitor.sources.meetings import Meetings
from byzccl._monitor.sources.replica_comparison import ReplicaComparison
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.progress import has_built_optimizer, is_inner_step
from byzccl._torch.tensors import is_capturing


class Confirmation(Source, Listener):
    name = "confirmation"

    def __init__(self, job: Job, meetings: Meetings) -> None:
        self._job: Job = weakref.proxy(job)
        self._owner, self._meetings = job.owner, meetings
        self._comparisons: list[ReplicaComparison] = []
        self._is_armed = False
        """Whether a step has begun since a check began to wait for an update."""
        self._known: set[int] = set()
        """The ids of the model's optimizers at that time."""
        self._stepped: dict[int, int] = {}
        """By the id of each optimizer that has stepped since then: the step before which it did."""
        self._steps_in_backward = False
        listen(self, job.owner())

    def _waiting(self) -> list[_C.Confirmation]:
        return [x.confirmation for x in self._comparisons if x.confirmation.is_waiting]

    def before_step(self, monitor: Monitor) -> tuple[()]:
        job, step = self._job, self._job.next_step()
        self._comparisons = [x for x in monitor.inspections() if isinstance(x, ReplicaComparison)]
        can_confirm = not (self._steps_in_backward or job.is_replayed) and has_built_optimizer()
        for each in self._comparisons:
            each.step_in_pass = step if can_confirm else None
        if not (waiting := self._waiting()):
            self._is_armed = False
        elif torch.is_grad_enabled() or is_in_backward():
            if not self._is_armed:
                self._is_armed, self._stepped = True, {}
                self._known = set(map(id, monitor.optimizers.all()))
            if job.voters.may_join():  # A rank that has run out of data must not give up alone.
                for confirmation in waiting:
                    confirmation.wait_from(step)
            elif not can_confirm or any(x.is_overdue(step) for x in waiting):
                monitor.together().confirm()
                self._is_armed = False
        return ()

    def after_call(self, optimizer: Optimizer) -> None:
        if not self._is_armed or self._owner() is None or not self._job.is_watched:
            return
        if not self._waiting() or optimizer not in self._job.optimizers or is_capturing():
            return
        if is_in_backward():
            self._steps_in_backward = True
        elif self._ends_update(optimizer):
            with self._meetings.unverified():
                self._compare(self._job.monitor)

    def _ends_update(self, optimizer: Optimizer) -> bool:
        """Each of several optimizers may restore its parameters just before its own step."""
        step = self._job.next_step()
        is_repeated = self._stepped.setdefault(id(optimizer), step) != step
        is_last = is_repeated and next(reversed(self._stepped)) == id(optimizer)
        have_all_stepped = bool(self._known) and self._known <= self._stepped.keys()
        return (is_last or have_all_stepped) and not is_inner_step()

    def _compare(self, monitor: Monitor) -> None:
        timeout = timedelta(seconds=PATIENCE) if self._job.voters.may_join() else None
        if self._meetings.core(monitor).confirm(monitor, self._meetings, timeout):
            self._is_armed = False
            monitor.repair(self._job.next_step() - 1, has_met=True)
