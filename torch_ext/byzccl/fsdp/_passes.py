# SPDX-License-Identifier: MIT
"""Follows the backward passes of a model, and defers work and errors to their ends."""

from __future__ import annotations

from collections.abc import Callable

from byzccl._messages import record_failure
from byzccl._torch.autograd import at_end_of_backward, current_task, is_in_backward


def _nothing() -> None:
    pass


class Passes:
    """All selections of a model share this, whichever ranks take part in them."""

    def __init__(self) -> None:
        self.error: Exception | None = None
        """That of the last backward pass."""
        self.before_step: Callable[[], None] = _nothing
        """Called before the first reduction of each backward pass."""
        self._task = -1
        """The autograd graph task that was seen last."""
        self._deferred: Callable[[], None] = _nothing
        self._in_step = False

    def enter(self) -> None:
        """Called before FSDP reduces a parameter group. Begins a step in a new backward pass."""
        task = current_task()
        if task == -1:  # finalize_backward() completes the last pass, and errors are raised at once
            self.error = None
        elif task != self._task:
            self._task = task
            at_end_of_backward(self._end_step)
            if not self._in_step:
                self._in_step, self.error = True, None
                self._deferred = _nothing  # An exception may have ended the last pass.
                try:
                    self.before_step()
                except Exception as error:
                    self.fail_later(error)

    def _end_step(self) -> None:
        # FSDP may reduce more groups in later callbacks of this task.
        self._task, self._in_step = current_task(), False

    def abandon_step(self) -> None:
        """Ends the step, even if an exception ended its backward pass. Not for use in a pass."""
        self._in_step, self._deferred = False, _nothing

    def defer(self, finish: Callable[[], None]) -> None:
        """Leaves `finish` to the next finish_deferred(), or to the end of the backward pass."""
        self._deferred = finish
        at_end_of_backward(self.finish_deferred)

    def finish_deferred(self) -> None:
        finish, self._deferred = self._deferred, _nothing
        finish()

    def fail_later(self, error: Exception) -> None:
        """Defers `error` to the end of the backward pass. Only the first error is raised.

        FSDP does not recover from an exception in the middle of a pass: later passes would skip its
        final callbacks.
        """
        if self.error is None:
            self.error = error
            record_failure(error)
        if not is_in_backward():
            raise error
        at_end_of_backward(self._raise)

    def _raise(self) -> None:
        self.finish_deferred()  # The error ends the callbacks, and other ranks may not have one.
        if self.error is not None:
            raise self.error
