# SPDX-License-Identifier: MIT
"""Inspects the model where no later check could keep it out of a checkpoint: on request, and when
the job closes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress

import torch.distributed as dist

from byzccl._distributed.store_meeting import has_gone
from byzccl._health.findings import Finding
from byzccl._health.finite_values import FiniteValues
from byzccl._health.monitor import Monitor, Source, Step
from byzccl._health.process_end import ending_error, is_interrupted
from byzccl._health.replica_comparison import ReplicaComparison
from byzccl._inputs.timeouts import Timeout, in_milliseconds
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.c10d import store_of
from byzccl._torch.tensors import is_capturing
from byzccl._verify.meetings import Meetings
from byzccl.errors import Error, InvalidArgument

TIMEOUT = 600.0
"""The default of check_model(), in seconds."""
_ARRIVAL_SECONDS = 2.0
"""A rank that does not close within this time of the first may have gone."""
_SEARCH_SECONDS = 30.0
"""The time in which the ranks that have all begun to close read their tensors."""


class ModelCheck(Source):
    name = "model check"

    def __init__(self, values: FiniteValues, meetings: Meetings) -> None:
        self._values, self._meetings = values, meetings
        self.has_ended: Callable[[], bool] = lambda: False
        """Returns whether the exit or the garbage collector is closing the job."""
        self._next_step: int | None = None
        self._store: object = None
        self._meetings_held = Counter[str]()
        """By purpose, those on that store."""

    def after_step(self, monitor: Monitor, step: Step) -> Sequence[Finding]:
        self._next_step = step.number + 1
        return ()

    def _topic(self, monitor: Monitor, purpose: str) -> str:
        if self._store is not monitor.store:
            self._store, self._meetings_held = monitor.store, Counter()
        self._meetings_held[purpose] += 1
        return f"{purpose}/{self._meetings_held[purpose]}"

    def run(self, monitor: Monitor, step: int, timeout: Timeout) -> bool:
        """Implements check_model(), between `step` and the one before it."""
        seconds = in_milliseconds(TIMEOUT if timeout is None else timeout).total_seconds()
        if is_in_backward() or is_capturing():
            raise InvalidArgument(
                "check_model() cannot run in a backward pass or a CUDA graph's capture"
            )
        with self._meetings.unverified():
            may_repair = monitor.repairs()
            has_passed = self._inspect(monitor, step, seconds, is_final=not may_repair)
            if may_repair and not has_passed:
                monitor.repair(step, has_met=True)
                has_passed = self._inspect(monitor, step, seconds, is_final=True)
        monitor.core.stop_if_damaged()
        return has_passed and not monitor.record.stops("raise_if_damaged")

    def _inspect(self, monitor: Monitor, step: int, seconds: float, is_final: bool) -> bool:
        """It verifies no device, so it makes no step clean."""
        values, has_passed = self._values, True
        comparisons = [x for x in monitor.inspections() if isinstance(x, ReplicaComparison)]
        if len(monitor.ranks.machines) == 1:  # verify() does not know the other ranks yet.
            comparisons = []
        inspections = [values, *comparisons]
        with ExitStack() as stack:
            for comparison in comparisons:
                stack.enter_context(comparison.out_of_turn(is_final))
            topic = self._topic(monitor, "check")
            merged = self._meetings.inspect(monitor, topic, step, inspections, seconds)
            if isinstance(merged, str):
                raise Error(f"check_model() has failed, because {merged}")
            if is_final:
                monitor.take(values.name, values.ruin(monitor, step, merged[values.name]))
            for each in inspections:
                findings = list(each.judge(monitor, step, merged[each.name]))
                has_passed &= monitor.core.take_inspection(each.name, step, findings, is_extra=True)
        return has_passed

    def before_close(self, monitor: Monitor) -> Iterator[Finding]:
        yield from self._last_findings(monitor)
        self._values.forget_models()

    def _last_findings(self, monitor: Monitor) -> Iterator[Finding]:
        """It compares no replicas, because one rank may have loaded other weights to test them."""
        step, self._next_step, values = self._next_step, None, self._values
        if step is None or values.name in monitor.record.damage:
            return
        # After a failure, the device may be waiting for a collective that never ends.
        has_failed = monitor.is_failure(ending_error(self.has_ended())) or is_interrupted()
        if has_failed or is_in_backward() or is_capturing():
            return
        with self._meetings.unverified():
            if (merged := self._inspect_together(monitor, step)) is not None:
                yield from values.ruin(monitor, step, merged)
            has_read_all = merged is not None and monitor.modules()
            if not has_read_all and values.name not in monitor.record.damage:
                self._inspect_alone(monitor, step)

    def _inspect_together(self, monitor: Monitor, step: int) -> object:
        """Lets all ranks stop alike. Returns None unless they all close at about this time."""
        settings, store, meetings = monitor.settings, monitor.store, self._meetings
        if self.has_ended() or store is None or (world := dist.group.WORLD) is None:
            return None
        if not settings.verify_every and not settings.stops:
            return None
        topic, merged = self._topic(monitor, "close"), None
        if world.rank() and has_gone(store_of(world), _ARRIVAL_SECONDS):
            return None
        with suppress(Error):
            meetings.gather(monitor, topic, "here", len, _ARRIVAL_SECONDS)
            found = meetings.inspect(monitor, topic, step, [self._values], _SEARCH_SECONDS)
            merged = None if isinstance(found, str) else found[self._values.name]
        return merged

    def _inspect_alone(self, monitor: Monitor, step: int) -> None:
        if (damage := self._values.last_search(monitor)) is not None:
            damage.report_last(monitor.core, step)
