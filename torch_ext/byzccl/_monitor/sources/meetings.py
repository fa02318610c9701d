# SPDX-License-Identifier: MIT
"""What the meetings of csrc/health/inspections/meetings.hpp need to know of a job in Python."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from byzccl import _C
from byzccl._monitor.monitor import Monitor


class Meetings:
    def __init__(self, lost: Callable[[], Collection[int]]) -> None:
        self.lost = lost
        self.pause: Callable[[bool], None] = lambda is_paused: None
        """Suspends the verification of operators, if there is any."""
        self._store: _C.TimedStore | None = None
        self._core = _C.Meetings(None)

    def core(self, monitor: Monitor) -> _C.Meetings:
        """The ranks of a new store count their meetings anew."""
        if self._store is not monitor.store:
            self._store, self._core = monitor.store, _C.Meetings(monitor.store)
        return self._core

    @contextmanager
    def unverified(self) -> Iterator[None]:
        self.pause(True)
        try:
            yield
        finally:
            self.pause(False)
