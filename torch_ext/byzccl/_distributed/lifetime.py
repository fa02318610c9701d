# SPDX-License-Identifier: MIT
"""Ties objects with threads and connections to the process that created them."""

from __future__ import annotations

import atexit
import os
import weakref
from typing import Protocol

from byzccl.errors import Error


class Closable(Protocol):
    def close(self) -> None: ...


_alive: weakref.WeakSet[Closable] = weakref.WeakSet()


def close_at_exit(owner: Closable) -> None:
    """Closes `owner` at exit if it still exists, so that its threads end before the interpreter."""
    _alive.add(owner)


@atexit.register
def _close_all() -> None:
    for owner in list(_alive):
        owner.close()


def check_process(maker: int) -> None:
    """Raises Error unless this is the process `maker`, which created the object.

    A forked child lacks the parent's threads and shares its connections, so a call would hang.
    """
    if os.getpid() != maker:
        raise Error(
            f"made in process {maker} and used in {os.getpid()}, which was forked from it: "
            "there, make a process group and a communicator of its own"
        )
