# SPDX-License-Identifier: MIT
"""Finds out how a program ends, without a handler for signals or a hook for exceptions."""

from __future__ import annotations

import multiprocessing.util
import sys
import threading
import weakref
from collections.abc import Callable, Hashable


def ending_error(is_collected: bool = False) -> BaseException | None:
    """Returns the exception that is passing through the caller, or that ends the process.

    The garbage collector may run in an unrelated handler, whose exception `is_collected` ignores.
    """
    error = None if is_collected else sys.exc_info()[1]
    if error is None and not threading.main_thread().is_alive() and not hasattr(sys, "ps1"):
        error = getattr(sys, "last_value", None)
    if isinstance(error, SystemExit) and error.code:
        return error.__context__ or error  # torch.multiprocessing.spawn exits in its handler.
    return error if isinstance(error, Exception) and not isinstance(error, StopIteration) else None


def identity_of(error: BaseException | None) -> Hashable:
    """Tells exceptions apart without a reference, which would keep their frames' tensors alive."""
    if error is None:
        return None
    return id(error), type(error), getattr(error.__traceback__, "tb_lineno", None)


def at_end_of_child(method: Callable[[], None]) -> None:
    """Calls a bound method, held weakly, because a forked child runs no exit handlers."""
    weak = weakref.WeakMethod(method)

    def call() -> None:
        if (alive := weak()) is not None:
            alive()

    if multiprocessing.parent_process() is not None:
        multiprocessing.util.Finalize(None, call, exitpriority=-1)
