# SPDX-License-Identifier: MIT
"""Completes the futures of one communicator's reductions."""

from __future__ import annotations

import threading
from collections.abc import Callable

from byzccl import _C
from byzccl._collectives.lifetime import close_at_exit

_NAME = "byzccl futures"
_SLICE_MS = 50
"""The thread notices the end of the interpreter within this time."""


def _is_in_callback() -> bool:
    return threading.current_thread().name == _NAME


class FutureThread:
    """The thread exists only while a future waits for other ranks, and serves one at a time."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._is_closed = False
        close_at_exit(self)

    def add(self, pending: _C.Pending, complete: Callable[[], None]) -> None:
        """Calls `complete`, which waits for `pending`, in the background."""
        self.join()
        # A planned call is ready at once, and so stays on the thread of a CUDA graph's capture.
        if pending.wait_for(0) or _is_in_callback() or self._is_closed:
            complete()
            return

        def run() -> None:
            while not pending.wait_for(_SLICE_MS):
                if self._is_closed:
                    return
            complete()

        thread = threading.Thread(target=run, name=_NAME, daemon=True)
        thread.start()
        self._thread = thread

    def join(self) -> None:
        """Waits for the last future and its callbacks.

        A callback may start a reduction, which must precede the program's next one on all ranks.
        """
        if self._thread is not None and not _is_in_callback():
            self._thread.join()

    def close(self) -> None:
        self._is_closed = True
        self.join()
