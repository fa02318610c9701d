# SPDX-License-Identifier: MIT
"""What a communicator must still do for its calls, even if nobody uses their handles."""

from __future__ import annotations

import itertools
import threading
from collections import deque
from contextlib import suppress

import torch

from byzccl import _C
from byzccl._torch.tensors import is_capturing
from byzccl.errors import Error


class CopyBack:
    """Writes the result of a call to a tensor that the core could not reduce in place."""

    def __init__(self, target: torch.Tensor, dense: torch.Tensor) -> None:
        self._tensors: tuple[torch.Tensor, torch.Tensor] | None = (target, dense)
        self._stream: torch.cuda.Stream | None = None
        self._lock = threading.RLock()  # Several threads may wait, and a signal handler.
        self.is_captured = target.is_cuda and is_capturing()

    def run(self) -> None:
        """Call it after the call's wait(). A repetition only orders the current stream."""
        with self._lock:
            if self._tensors is None:
                return self._order_current_stream()
            target, dense = self._tensors
            with torch.inference_mode(target.is_inference()):  # Each thread has its own mode.
                target.copy_(dense)
            if target.is_cuda:
                self._stream = torch.cuda.current_stream(target.device)
                target.record_stream(self._stream)
            self._tensors = None

    def _order_current_stream(self) -> None:
        # A stream must not wait for work on the other side of a CUDA graph's capture.
        if self._stream is not None and is_capturing() == self.is_captured:
            current = torch.cuda.current_stream(self._stream.device)
            if current != self._stream:
                current.wait_stream(self._stream)


class PendingCalls:
    """The calls of one communicator, which end in the order in which they were made.

    It has no reference to the communicator, which is destroyed as soon as the program drops it.
    """

    def __init__(self) -> None:
        self._numbers = itertools.count()
        self._copies: deque[tuple[int, _C.Pending, CopyBack]] = deque()
        self._lock = threading.RLock()  # A signal handler may wait for another call.
        self._last: _C.Pending | None = None
        self._abandoned: _C.Pending | None = None

    def add(self, call: _C.Pending, copy: CopyBack | None) -> int:
        """Returns the number of the call."""
        number = next(self._numbers)
        self._last = call
        if copy is not None:
            self._copies.append((number, call, copy))
        return number

    def note_end(self, number: int, call: _C.Pending) -> None:
        """Makes the copies of all calls up to this one, which has ended."""
        if self._last is call:
            self._last = None
        if self._abandoned is call:
            self._abandoned = None
        if not self._copies:
            return
        with self._lock:
            while self._copies and self._copies[0][0] <= number:
                first = _, earlier, copy = self._copies[0]
                if copy.is_captured == is_capturing():
                    with suppress(Error):  # The call's own handle raises it.
                        earlier.wait()
                        copy.run()
                elif not copy.is_captured:
                    return  # The copy must not become a part of the graph.
                if self._copies and self._copies[0] is first:
                    self._copies.popleft()

    def note_abandoned(self, call: _C.Pending) -> None:
        """Records that a timeout or a signal has ended a wait for this call."""
        self._abandoned = call

    def owe_copies(self) -> bool:
        """Returns whether the result of some call has yet to be copied to its tensor."""
        return bool(self._copies)

    def has_any(self) -> bool:
        """Returns whether the program has not seen the end of the last call."""
        return self._last is not None

    def are_running(self) -> bool:
        """Returns whether a call is still waiting for other ranks."""
        return self._last is not None and not self._last.wait_for(0)

    def are_abandoned(self) -> bool:
        """Returns whether the program has stopped waiting for a call that is still running."""
        return self._abandoned is not None and not self._abandoned.wait_for(0)

    def finish(self) -> None:
        """Waits for all calls, and leaves their errors to their handles."""
        if (last := self._last) is not None:
            with suppress(Error):
                last.wait()
            self.note_end(next(self._numbers), last)
