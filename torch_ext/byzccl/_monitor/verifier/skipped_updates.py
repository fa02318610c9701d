# SPDX-License-Identifier: MIT
"""Notices a long run of updates that a GradScaler skips, during which no step may end."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from byzccl._C import LONG_RUN, LONG_START, MOST_LOST
from byzccl._monitor.optimizers import Listener, listen
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.progress import around_scaled_step, has_overflowed
from byzccl._torch.tensors import is_capturing


@dataclass
class _Run:
    """The updates of one optimizer that were skipped in a row."""

    limit: int
    most_lost: int
    length: int = 0


class SkippedUpdates(Listener):
    """A fused optimizer is called in any case, and skips its update on the device.

    Finding that out takes a wait for the device, so such a run is counted from a verified step on.
    """

    def __init__(
        self,
        is_verified: Callable[[], bool],
        warn: Callable[[int, bool], None],
        after_skip: Callable[[int, bool], None],
    ) -> None:
        """`warn` gets the length of a long run, and is called again with True one update later.

        `after_skip` gets each length, and whether the run has just become too long for a scaler.
        """
        self._is_verified, self._warn, self._after_skip = is_verified, warn, after_skip
        self._runs = WeakKeyDictionary[Optimizer, _Run]()
        self._was_called = self._was_verified = False
        self.close = around_scaled_step(self._around_step)
        listen(self)

    def after_call(self, optimizer: Optimizer) -> None:
        self._was_called = True

    @outside_compiler
    def _around_step(self, scaler: GradScaler, optimizer: object, has_ended: bool) -> None:
        if not has_ended:
            self._was_called, self._was_verified = False, self._is_verified()
        elif isinstance(optimizer, Optimizer) and not is_capturing():
            run = self._runs.setdefault(optimizer, _Run(LONG_START, LONG_START))
            may_wait = run.length > 0 or self._was_verified or not self._was_called
            if not (may_wait and has_overflowed(scaler, optimizer)):
                self._runs[optimizer] = _Run(LONG_RUN, MOST_LOST)
                return
            run.length += 1
            if run.length >= run.limit:
                self._warn(run.limit, run.length > run.limit)
            if run.length > run.limit:
                run.limit *= 10
            self._after_skip(run.length, run.length == run.most_lost)
