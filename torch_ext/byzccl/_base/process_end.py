# SPDX-License-Identifier: MIT
"""Follows the end of a program, without a handler for signals or a hook for exceptions."""

from __future__ import annotations

import ctypes
import multiprocessing.util
import os
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress

_exit_codes: dict[int, int] = {}
"""By process, because a forked child inherits them."""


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


def is_interrupted() -> bool:
    """Returns whether the user is ending the program from the keyboard."""
    last = None if threading.main_thread().is_alive() else getattr(sys, "last_value", None)
    return isinstance(sys.exc_info()[1] or last, KeyboardInterrupt)


def identity_of(error: BaseException | None) -> tuple[object, ...] | None:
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
        multiprocessing.util.Finalize(None, _end_forked_child, exitpriority=-1000)


def fail_at_exit(code: int) -> None:
    """Gives the process this exit status, from a finalizer, whose exception Python would ignore.

    The C library applies it once Python has ended, so the program's own exit handlers still run.
    """
    if os.getpid() not in _exit_codes:
        _exit_codes[os.getpid()], libc = code, ctypes.CDLL(None)
        for function, argument in ("_exit", code), ("fflush", None):  # The last one runs first.
            libc["__cxa_atexit"](libc[function], ctypes.c_void_p(argument), None)


def _end_forked_child() -> None:
    """It would end with os._exit() next, which runs no handler of the C library."""
    if os.getpid() in _exit_codes and multiprocessing.get_start_method(True) != "spawn":
        for stream in sys.stdout, sys.stderr:
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()
        os._exit(_exit_codes[os.getpid()])
