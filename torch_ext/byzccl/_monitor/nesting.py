# SPDX-License-Identifier: MIT
"""Keeps a signal handler from entering the work on a step that it has interrupted."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TypeVar

from byzccl._messages import relaying

_Result = TypeVar("_Result")


class Nesting:
    """It is no context manager, because a handler could raise at the start of `__exit__`."""

    def __init__(self) -> None:
        self._threads: set[int] = set()
        self._deferred: dict[int, Callable[[], None]] = {}

    def is_inside(self) -> bool:
        """Returns whether the caller has interrupted such work."""
        return (thread := threading.get_ident()) in self._threads or thread in relaying

    def defers(self, call: Callable[[], None]) -> bool:
        """Returns is_inside(), and in that case leaves `call` to the next end of run()."""
        if is_inside := self.is_inside():
            self._deferred.setdefault(threading.get_ident(), call)
        return is_inside

    def run(self, work: Callable[[], _Result]) -> _Result:
        if (thread := threading.get_ident()) in self._threads:
            return work()
        try:
            self._threads.add(thread)
            return work()
        finally:
            self._threads.discard(thread)
            if (call := self._deferred.pop(thread, None)) is not None:
                call()
