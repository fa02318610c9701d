# SPDX-License-Identifier: MIT
"""Finds out where the updates of a robustified model end, also those that the program skips."""

from __future__ import annotations

import weakref
from collections.abc import Callable

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from byzccl._monitor.optimizers import (
    Listener,
    ModelOptimizers,
    found_inf_of,
    listen,
    parameters_of,
)
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.progress import around_scaled_step, has_overflowed
from byzccl._torch.tensors import is_capturing

_UPDATES_PER_READ = 16
"""A fused optimizer skips on the device. The host reads that in one of so many updates, and after
each skip."""


class UpdateEnds(Listener):
    """A skipped update runs no hook of torch, so it is seen only while `looks_for_skips`."""

    def __init__(
        self,
        optimizers: ModelOptimizers,
        next_step: Callable[[], int],
        note_end: Callable[[int, bool], None],
        after_update: Callable[[bool], None],
    ) -> None:
        """`note_end` gets the first step of the next update, and whether the last was skipped.

        `after_update` gets whether the optimizer is known to have applied the gradients. That
        method and `next_step` are held weakly, because their objects own this one.
        """
        self._optimizers, self._note_end = optimizers, note_end
        self._next_step = weakref.WeakMethod(next_step)
        self._after_update = weakref.WeakMethod(after_update)
        self._ended_at = optimizers.reductions()
        self._passes = 0
        """The reductions of the last update that no unseen skip can have lengthened."""
        self._release_scalers: Callable[[], object] | None = None
        self._until_read = 0
        self._probe: tuple[weakref.ref[torch.Tensor], weakref.ref[torch.Tensor]] | None = None
        """A parameter with the gradient that it had before the last pass."""
        listen(self)

    def clear(self) -> None:
        self._ended_at = self._optimizers.reductions()

    def before_step(self, looks_for_skips: bool) -> None:
        if looks_for_skips and self._release_scalers is None:
            observe = weakref.WeakMethod(self._around_scaled_step)
            release = around_scaled_step(lambda *given: (call := observe()) and call(*given))
            self._release_scalers = weakref.finalize(self, release)
            self._until_read = 0
        elif not looks_for_skips and self._release_scalers is not None:
            self._release_scalers()
            self._release_scalers = self._probe = None
        if looks_for_skips and self._open_reductions():
            self._notice_dropped_gradients()

    def after_call(self, optimizer: Optimizer) -> None:
        if not self._open_reductions() or not self._optimizers.updates_model(optimizer):
            return
        if self._release_scalers is None or not self._passes:
            self._passes = self._open_reductions()
        found_inf = found_inf_of(optimizer)
        if found_inf is None:
            self._end(was_skipped=False, was_applied=True)
        elif self._release_scalers is None or self._until_read > 0 or is_capturing():
            self._until_read -= 1
            self._end(was_skipped=False, was_applied=False)
        else:
            was_skipped = bool(found_inf)
            self._until_read = 0 if was_skipped else _UPDATES_PER_READ
            self._end(was_skipped, was_applied=not was_skipped)

    @outside_compiler
    def _around_scaled_step(self, scaler: GradScaler, optimizer: object, has_ended: bool) -> None:
        """If the scaler has called the optimizer, the update has ended, unless it is compiled."""
        if not has_ended or not self._open_reductions() or not isinstance(optimizer, Optimizer):
            return
        if self._optimizers.holds_parameters(optimizer):
            was_skipped = not is_capturing() and has_overflowed(scaler, optimizer)
            self._end(was_skipped, was_applied=not was_skipped)

    def _notice_dropped_gradients(self) -> None:
        """A loop that skips an update by itself sets the gradients to None without a step().

        Frameworks that keep the gradients elsewhere do that after each pass, so an update must also
        have had as many passes as the last one.
        """
        parameters = [each for x in self._optimizers.all() for each in parameters_of(x)]
        holder = next((each for each in parameters if each.grad is not None), None)
        was_replaced = False
        if self._probe is not None and (probed := self._probe[0]()) is not None:
            was_replaced = probed.grad is None or probed.grad is not self._probe[1]()
        is_complete = 0 < self._passes <= self._open_reductions()
        if parameters and is_complete and (holder is None or was_replaced):
            self._end(was_skipped=True, was_applied=False)
        if holder is not None and holder.grad is not None:
            self._probe = weakref.ref(holder), weakref.ref(holder.grad)

    def _open_reductions(self) -> int:
        return self._optimizers.reductions() - self._ended_at

    def _end(self, was_skipped: bool, was_applied: bool) -> None:
        self._ended_at = self._optimizers.reductions()
        self._probe = None
        if (next_step := self._next_step()) is not None:
            self._note_end(next_step(), was_skipped)
        if not is_capturing() and (after_update := self._after_update()) is not None:
            after_update(was_applied)
