# SPDX-License-Identifier: MIT
"""Completes the futures of one communicator's reductions."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from byzccl import _C
from byzccl._distributed.lifetime import close_at_exit

_SLICE_MS = 50
"""The thread notices the end of the interpreter within this time."""


class FutureQueue:
    """It has a thread only while a future waits for other ranks."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting = deque[tuple[_C.Pending, Callable[[], None]]]()
        self._thread: threading.Thread | None = None
        self._is_closed = False
        close_at_exit(self)

    def add(self, pending: _C.Pending, complete: Callable[[], None]) -> None:
        """Calls `complete`, which waits for `pending`, without blocking the program."""
        # A planned call is ready at once, and so stays on the thread of a CUDA graph's capture.
        # The callback of an earlier future holds the queue's thread, and may wait for this one.
        if pending.wait_for(0) or threading.current_thread() is self._thread or self._is_closed:
            complete()
            return
        with self._lock:
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="byzccl futures", daemon=True)
                thread.start()
                self._thread = thread
            self._waiting.append((pending, complete))

    def _run(self) -> None:
        while not self._is_closed:
            with self._lock:
                if not self._waiting:
                    self._thread = None
                    return
            if self._waiting[0][0].wait_for(_SLICE_MS):
                self._waiting.popleft()[1]()

    def close(self) -> None:
        self._is_closed = True
        if (thread := self._thread) is not None:
            thread.join()
