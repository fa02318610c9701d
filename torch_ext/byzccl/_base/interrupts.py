# SPDX-License-Identifier: MIT
"""Tells the exception of a signal handler from an error of the code that it has interrupted."""

from __future__ import annotations

import signal
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise


def is_interrupt(error: BaseException) -> bool:
    """Returns whether `error` must reach the program, even from a check that tolerates errors."""
    if not isinstance(error, Exception):
        return True
    handlers = map(signal.getsignal, signal.valid_signals())
    codes = {getattr(handler, "__code__", None) for handler in handlers}
    for caller, frame in pairwise(frame for frame, _ in traceback.walk_tb(error.__traceback__)):
        # A handler may be any callable, and may have removed itself. It gets its caller's frame.
        values = list(frame.f_locals.values())
        values += [value[-1] for value in values if type(value) is tuple and value]
        if frame.f_code in codes or any(value is caller for value in values):
            return True
    return False


@contextmanager
def tolerating_errors() -> Iterator[None]:
    """For a look at the model that the next check repeats. That check reports a lasting error."""
    try:
        yield
    except Exception as error:
        if is_interrupt(error):
            raise
