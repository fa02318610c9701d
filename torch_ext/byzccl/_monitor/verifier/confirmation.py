# SPDX-License-Identifier: MIT
"""The source that compares replicas again after an update, if they have differed in a pass.

robustify reads the parameters before a forward pass. A program may perturb them on each rank for
that pass, and restore them before the update, as IVON, SAM and weight noise do.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator

import torch
from torch.optim import Optimizer

from byzccl._collectives.store_meeting import PATIENCE
from byzccl._monitor.findings import CheckEnded, Finding, Missed
from byzccl._monitor.job import Job
from byzccl._monitor.monitor import DEVICES, Monitor, Source
from byzccl._monitor.optimizers import Listener, listen
from byzccl._monitor.replicas.replica_comparison import ReplicaComparison
from byzccl._monitor.verifier.meetings import Meetings
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.progress import has_built_optimizer, is_inner_step
from byzccl._torch.tensors import is_capturing

_MOST_PASSES = 256
"""If no update follows within so many reductions, the first comparison stands."""
_SECONDS = 20.0
"""The time for which a rank waits for the others. They have all just reduced their gradients."""


class Confirmation(Source, Listener):
    name = "confirmation"

    def __init__(self, job: Job, meetings: Meetings) -> None:
        self._job: Job = weakref.proxy(job)
        self._owner, self._meetings = job.owner, meetings
        self._comparisons: list[ReplicaComparison] = []
        self._since: int | None = None
        """The step since which a check has waited for an update."""
        self._known: set[int] = set()
        """The ids of the model's optimizers at that time."""
        self._stepped: dict[int, int] = {}
        """By the id of each optimizer that has stepped since then: the step before which it did."""
        self._steps_in_backward = False
        listen(self, job.owner())

    def _waiting(self) -> list[ReplicaComparison]:
        return [each for each in self._comparisons if each.unconfirmed is not None]

    def before_step(self, monitor: Monitor) -> Iterator[Finding]:
        job, step = self._job, self._job.next_step()
        if self._comparisons and not self._waiting():
            self._since = None
        self._comparisons = [x for x in monitor.inspections() if isinstance(x, ReplicaComparison)]
        can_confirm = not (self._steps_in_backward or job.is_replayed) and has_built_optimizer()
        for each in self._comparisons:
            each.step_in_pass = step if can_confirm else None
        if not self._waiting() or not (torch.is_grad_enabled() or is_in_backward()):
            return
        if self._since is None:
            self._since, self._stepped = step, {}
            self._known = set(map(id, monitor.optimizers.all()))
        if job.voters.may_join():  # A rank that has run out of data must not give up alone.
            self._since = step
        elif not can_confirm or step - self._since >= _MOST_PASSES:
            yield from self._conclude(monitor, {})

    def after_call(self, optimizer: Optimizer) -> None:
        if self._since is None or self._owner() is None or not self._job.is_watched:
            return
        if not self._waiting() or optimizer not in self._job.optimizers.all() or is_capturing():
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
        waiting = self._waiting()
        assert waiting[0].unconfirmed is not None
        step, outcome = waiting[0].unconfirmed
        seconds = PATIENCE if self._job.voters.may_join() else _SECONDS
        merged = self._meetings.inspect(monitor, outcome.nonce, step, waiting, seconds)
        if isinstance(merged, str):
            for each in waiting:
                each.unconfirmed = None
            reason = f"the replicas differed in a forward pass, and {merged}"
            monitor.take(self.name, [Missed(step, reason, "late")])
        else:
            monitor.take(self.name, self._conclude(monitor, merged))
            monitor.repair(self._job.next_step() - 1, has_met=True)

    def _conclude(self, monitor: Monitor, merged: dict[str, object]) -> Iterator[Finding]:
        step = max(each.unconfirmed[0] for each in self._comparisons if each.unconfirmed)
        for each in self._waiting():
            monitor.take(each.name, each.confirm(monitor, merged.get(each.name)))
        self._since = None
        if (devices := monitor.record.last_evidence(DEVICES)) is not None:
            yield CheckEnded(step, devices)
