# SPDX-License-Identifier: MIT
"""Inspects the model where no later check could keep it out of a checkpoint: on request, and when
the job closes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count

import torch.distributed as dist

from byzccl import _C
from byzccl._base.interrupts import is_interrupt
from byzccl._base.process_end import ending_error, is_interrupted
from byzccl._base.timeouts import Timeout, in_milliseconds
from byzccl._collectives.store_meeting import has_gone
from byzccl._monitor.findings import Finding
from byzccl._monitor.monitor import Monitor, Source, Step
from byzccl._monitor.nesting import Nesting
from byzccl._monitor.replicas.replica_comparison import ReplicaComparison
from byzccl._monitor.sources.finite_values import FiniteValues
from byzccl._monitor.sources.kept_sums import KeptSums
from byzccl._monitor.verifier.checks import Checks, Outstanding
from byzccl._monitor.verifier.meetings import Meetings
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.c10d import store_of
from byzccl._torch.tensors import is_capturing
from byzccl.errors import Error, InvalidArgument

TIMEOUT = 600.0
"""The default of check_model(), in seconds."""
_ARRIVAL_SECONDS = 2.0
"""A rank that does not close within this time of the first may have gone."""
_SEARCH_SECONDS = 30.0
"""The time in which the ranks that have all begun to close read their tensors."""


class ModelCheck(Source):
    name = "model check"

    def __init__(self, values: FiniteValues, meetings: Meetings, nesting: Nesting) -> None:
        self._values, self._meetings, self._nesting = values, meetings, nesting
        self.checks: Checks | None = None
        self.knows_ranks: Callable[[], bool] = lambda: True
        self.has_ended: Callable[[], bool] = lambda: False
        """Returns whether the exit or the garbage collector is closing the job."""
        self._next_step: int | None = None
        self._has_loaded = False
        """Whether a state was loaded since that step."""
        self._store: object = None
        self._meetings_held = Counter[str]()
        """By purpose, those on that store."""

    def after_step(self, monitor: Monitor, step: Step) -> Sequence[Finding]:
        self._next_step, self._has_loaded = step.number + 1, False
        return ()

    def resume(self, counters: Mapping[str, int]) -> None:
        self._has_loaded = True

    def _topic(self, monitor: Monitor, purpose: str) -> str:
        if self._store is not monitor.store:
            self._store, self._meetings_held = monitor.store, Counter()
        self._meetings_held[purpose] += 1
        return f"{purpose}/{self._meetings_held[purpose]}"

    def run(self, monitor: Monitor, step: int, timeout: Timeout, has_steps: bool = True) -> bool:
        """Implements check_model(), between `step` and the one before it.

        `has_steps` if the monitor has got all steps so far.
        """
        seconds = in_milliseconds(TIMEOUT if timeout is None else timeout).total_seconds()
        if is_in_backward() or is_capturing():
            raise InvalidArgument(
                "check_model() cannot run in a backward pass or a CUDA graph's capture"
            )
        if self._nesting.is_inside():
            raise InvalidArgument("check_model() cannot interrupt byzccl's work on a step")
        is_sound = self._nesting.run(partial(self._check, monitor, step, seconds, has_steps))
        monitor.handle_faulty_devices()
        monitor.core.stop_if_damaged()
        return is_sound

    def _check(self, monitor: Monitor, step: int, seconds: float, has_steps: bool) -> bool:
        is_judged = False
        try:
            is_judged = has_steps and self._await_results(monitor, "check", step, seconds)
        except Error as error:
            if is_interrupt(error):
                raise
            raise Error(f"check_model() has failed, because {error}") from None
        finally:
            if not is_judged and self.checks is not None:
                _C.tell_own_errors(monitor.core, self.checks.core)
        with self._meetings.unverified():
            if may_repair := monitor.repairs():
                monitor.repair(step, has_met=True)
            has_passed = self._inspect(monitor, step, seconds, is_final=not may_repair)
            if may_repair and not has_passed:
                monitor.repair(step, has_met=True)
                has_passed = self._inspect(monitor, step, seconds, is_final=True)
        is_sound = has_passed and not monitor.record.stops("raise_if_damaged")
        if is_judged:
            monitor.checks.note_judged(step, is_sound)
        return is_sound

    def _await_results(self, monitor: Monitor, purpose: str, step: int, seconds: float) -> bool:
        """Takes in all checks before `step`. Returns whether none is missing. Raises Error."""
        if (checks := self.checks) is None:
            return True
        if not self.knows_ranks():
            return False
        topic, turns = self._topic(monitor, f"results/{purpose}"), count()
        while True:
            own, turn = str(checks.post_before(step).value), f"{topic}/{next(turns)}"
            greatest = self._meetings.gather(monitor, turn, own, lambda x: max(x.values()), seconds)
            if (outstanding := Outstanding(int(greatest))) != Outstanding.RESULTS:
                return outstanding == Outstanding.NOTHING
            with self._meetings.unverified(), checks.containing_errors():
                monitor.take(checks.name, checks.take_posted(monitor, step))

    def _inspect(self, monitor: Monitor, step: int, seconds: float, is_final: bool) -> bool:
        """It verifies no device, so it makes no step clean."""
        values, has_passed = self._values, True
        comparisons = [x for x in monitor.inspections() if isinstance(x, ReplicaComparison)]
        if len(monitor.ranks.machines) == 1:  # verify() does not know the other ranks yet.
            comparisons = []
        sums = (each for each in monitor.inspections() if isinstance(each, KeptSums))
        inspections = [values, *comparisons, *sums]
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
                has_passed &= monitor.checks.take_inspection(
                    each.name, step, findings, is_extra=True
                )
        return has_passed

    def before_close(self, monitor: Monitor) -> Iterator[Finding]:
        yield from self._last_findings(monitor)
        self._values.forget_models()

    def _last_findings(self, monitor: Monitor) -> Iterator[Finding]:
        """It compares no replicas, because one rank may have loaded other weights to test them."""
        step, self._next_step, values = self._next_step, None, self._values
        # After a failure, the device may be waiting for a collective that never ends.
        has_failed = monitor.is_failure(ending_error(self.has_ended())) or is_interrupted()
        if step is None or has_failed or is_in_backward() or is_capturing():
            return
        has_met = values.name not in monitor.record.damage and self._meet(monitor)
        is_judged = self.checks is None or self.checks.outstanding() == Outstanding.NOTHING
        if monitor.core.has_stopped:  # The run has had its verdict.
            is_judged = False
        elif has_met or len(monitor.ranks.machines) == 1:
            try:
                is_judged = self._await_results(monitor, "close", step, _SEARCH_SECONDS)
            except Error as error:
                if is_interrupt(error):
                    raise
                has_met = is_judged = False
        with self._meetings.unverified():
            has_read_all = False
            if has_met:
                topic = self._topic(monitor, "last search")
                found = self._meetings.inspect(monitor, topic, step, [values], _SEARCH_SECONDS)
                if not isinstance(found, str):
                    yield from values.ruin(monitor, step, found[values.name])
                    has_read_all = bool(monitor.modules())
            if not has_read_all and values.name not in monitor.record.damage:
                self._inspect_alone(monitor, step)
        if is_judged and not self._has_loaded:
            monitor.checks.note_judged(step, has_passed=False)
        if has_met or (len(monitor.ranks.machines) == 1 and not self.has_ended()):
            monitor.handle_faulty_devices()

    def _meet(self, monitor: Monitor) -> bool:
        """Lets all ranks stop alike. Returns False unless they all close at about this time."""
        settings, store = monitor.settings, monitor.store
        if self.has_ended() or not (settings.verify_every or settings.stops):
            return False
        if store is None or (world := dist.group.WORLD) is None:
            return False
        topic = self._topic(monitor, "close")
        if world.rank() and has_gone(store_of(world), _ARRIVAL_SECONDS):
            return False
        try:
            self._meetings.gather(monitor, topic, "here", len, _ARRIVAL_SECONDS)
        except Error:
            return False
        return True

    def _inspect_alone(self, monitor: Monitor, step: int) -> None:
        if (damage := self._values.last_search(monitor)) is not None:
            damage.report_last(monitor.core, step)
