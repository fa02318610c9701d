# SPDX-License-Identifier: MIT
"""The source for check_model() and the last search. torch_ext/csrc/replicas/model_check.hpp has
their order, and its binding calls the public members of this class."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

import torch.distributed as dist

from byzccl._base.process_end import ending_error, is_interrupted
from byzccl._base.timeouts import Timeout, in_milliseconds
from byzccl._collectives.store_meeting import has_gone
from byzccl._monitor.findings import Finding
from byzccl._monitor.monitor import Monitor, Source, Step
from byzccl._monitor.nesting import Nesting
from byzccl._monitor.sources.checks import Checks
from byzccl._monitor.sources.finite_values import FiniteValues
from byzccl._monitor.sources.meetings import Meetings
from byzccl._monitor.sources.replica_comparison import ReplicaComparison
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.c10d import store_of
from byzccl._torch.tensors import is_capturing
from byzccl.errors import InvalidArgument

TIMEOUT = 600.0
"""The default of check_model(), in seconds."""
_CONNECTION_SECONDS = 2.0
"""The time in which the store of a rank that is still there accepts a connection."""


class ModelCheck(Source):
    name = "model check"

    def __init__(self, values: FiniteValues, meetings: Meetings, nesting: Nesting) -> None:
        self.values, self.meetings, self._nesting = values, meetings, nesting
        self.checks: Checks | None = None
        self.knows_ranks: Callable[[], bool] = lambda: True
        self.has_ended: Callable[[], bool] = lambda: False
        """Returns whether the exit or the garbage collector is closing the job."""
        self._next_step: int | None = None
        self._has_loaded = False
        """Whether a state was loaded since that step."""

    def after_step(self, monitor: Monitor, step: Step) -> Sequence[Finding]:
        self._next_step, self._has_loaded = step.number + 1, False
        return ()

    def resume(self) -> None:
        self._has_loaded = True

    def run(self, monitor: Monitor, step: int, timeout: Timeout, has_steps: bool = True) -> bool:
        """Implements check_model(), between `step` and the one before it.

        `has_steps` if the monitor has got all steps so far.
        """
        limit = in_milliseconds(TIMEOUT if timeout is None else timeout)
        if is_in_backward() or is_capturing():
            raise InvalidArgument(
                "check_model() cannot run in a backward pass or a CUDA graph's capture"
            )
        if self._nesting.is_inside():
            raise InvalidArgument("check_model() cannot interrupt byzccl's work on a step")
        check = self.meetings.core(monitor).check_model
        is_sound = self._nesting.run(partial(check, monitor, self, step, limit, has_steps))
        monitor.driver.handle_faulty_devices()
        monitor.core.stop_if_damaged()
        return is_sound

    def meet(self, monitor: Monitor, step: int, text: str, timeout: Timeout) -> str:
        """Waits for all ranks, and returns the greatest of their texts."""
        limit = in_milliseconds(TIMEOUT if timeout is None else timeout)
        return self.meetings.core(monitor).meet(monitor, self, step, text, limit)

    @contextmanager
    def out_of_turn(self, monitor: Monitor, is_final: bool) -> Iterator[None]:
        with ExitStack() as stack:
            for each in monitor.inspections():
                if isinstance(each, ReplicaComparison):
                    stack.enter_context(each.out_of_turn(is_final))
            yield

    def before_close(self, monitor: Monitor) -> tuple[()]:
        step, self._next_step = self._next_step, None
        # After a failure, the device may be waiting for a collective that never ends.
        has_failed = monitor.is_failure(ending_error(self.has_ended())) or is_interrupted()
        if step is not None and not (has_failed or is_in_backward() or is_capturing()):
            has_met = self.meetings.core(monitor).close_model(monitor, self, step, self._has_loaded)
            if has_met or (len(monitor.ranks.machines) == 1 and not self.has_ended()):
                monitor.driver.handle_faulty_devices()
        self.values.forget_models()
        monitor.together().before_close()
        return ()

    def may_meet(self, monitor: Monitor) -> bool:
        if self.has_ended() or monitor.store is None or (world := dist.group.WORLD) is None:
            return False
        return not (world.rank() and has_gone(store_of(world), _CONNECTION_SECONDS))
