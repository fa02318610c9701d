# SPDX-License-Identifier: MIT
"""Validates and converts timeouts. The default is the timeout of the process group."""

from __future__ import annotations

import math
from datetime import timedelta
from numbers import Real
from typing import TypeAlias

import torch.distributed as dist

from byzccl._torch.c10d import timeout_of as of_group
from byzccl.errors import InvalidArgument

Timeout: TypeAlias = timedelta | float | None
"""Seconds, or a timedelta; None stands for the timeout of the process group."""

LONGEST = timedelta(milliseconds=2**31 - 1)
"""24.8 days. Longer timeouts are capped at this, the limit of the underlying clocks and sockets."""

_MILLISECOND = timedelta(milliseconds=1)


def in_seconds(timeout: Timeout) -> float | None:
    """Converts a timeout to seconds, for operators. Raises InvalidArgument for a wrong type."""
    if timeout is None:
        return None
    if isinstance(timeout, timedelta):
        # This equals total_seconds(), which torch.compile cannot trace.
        return (
            (timeout.days * 86400 + timeout.seconds) * 1_000_000 + timeout.microseconds
        ) / 1_000_000
    if isinstance(timeout, Real) and not isinstance(timeout, bool):
        try:
            return float(timeout)
        except OverflowError:  # an int that is too large for a float
            return math.inf if timeout > 0 else -math.inf
    raise InvalidArgument(
        f"timeout must be a timedelta or seconds as an int or float, got {type(timeout).__name__}"
    )


def resolve(timeout: Timeout, group: dist.ProcessGroup) -> timedelta:
    """Returns `timeout` in whole milliseconds, at most LONGEST. None means the group's timeout.

    Raises InvalidArgument if it is below 1 ms or has the wrong type.
    """
    return in_milliseconds(of_group(group) if timeout is None else timeout)


def in_milliseconds(timeout: timedelta | float) -> timedelta:
    """Works like resolve(), for a timeout that is not None."""
    seconds = in_seconds(timeout)
    assert seconds is not None
    if math.isnan(seconds) or seconds < 0.001:
        raise InvalidArgument(f"timeout must be at least 1 ms, got {seconds:g} s")
    if seconds >= LONGEST.total_seconds():
        return LONGEST
    # Use a timedelta directly, because total_seconds() may round a millisecond down.
    exact = timeout if isinstance(timeout, timedelta) else timedelta(seconds=seconds)
    return exact // _MILLISECOND * _MILLISECOND
