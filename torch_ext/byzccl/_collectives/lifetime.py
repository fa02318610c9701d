# SPDX-License-Identifier: MIT
"""Ties objects with threads and connections to the process that created them."""

from __future__ import annotations

import atexit
import os
import sys
import weakref
from typing import Protocol

from byzccl._base.process_end import ending_error
from byzccl.errors import Error


class Closable(Protocol):
    def close(self) -> None: ...


_alive: weakref.WeakKeyDictionary[Closable, None] = weakref.WeakKeyDictionary()


def close_at_exit(owner: Closable) -> None:
    """Closes `owner` at exit if it still exists, so that its threads end before the interpreter.

    The newest is closed first, so an object is closed before the parts from which it was built.
    """
    _alive[owner] = None


@atexit.register
def _close_all() -> None:
    for owner in reversed(list(_alive)):
        owner.close()


def is_failing() -> bool:
    """Returns whether an error or Ctrl-C is passing through the caller, or ends the process."""
    latest = sys.exc_info()[1] or getattr(sys, "last_value", None)
    return isinstance(latest, KeyboardInterrupt) or ending_error() is not None


def check_process(maker: int) -> None:
    """Raises Error unless this is the process `maker`, which created the object.

    A forked child lacks the parent's threads and shares its connections, so a call would hang.
    """
    if os.getpid() != maker:
        raise Error(
            f"made in process {maker} and used in {os.getpid()}, which was forked from it: "
            "there, make a process group and a communicator of its own"
        )
