# SPDX-License-Identifier: MIT
"""Keeps a signal handler from entering the work on a step that it has interrupted."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable
from typing import TypeVar

from byzccl._messages import relay

_Result = TypeVar("_Result")


def _is_in_warning() -> bool:
    """The C++ library may hold its locks while Python logs one of its warnings."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code is not relay.__code__:
        frame = frame.f_back
    return frame is not None


class Nesting:
    """It is no context manager, because a handler could raise at the start of `__exit__`."""

    def __init__(self) -> None:
        self._threads: set[int] = set()
        self._deferred: dict[int, Callable[[], None]] = {}

    def is_inside(self) -> bool:
        """Returns whether the caller has interrupted such work."""
        return threading.get_ident() in self._threads or _is_in_warning()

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
