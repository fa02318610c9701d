# SPDX-License-Identifier: MIT
"""Decides whether an unusual value in one shard belongs to a mask of the whole tensor."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

JUMP = 2.0**20
"""A tensor may be damaged if its largest value grows by this factor."""


class Extreme(NamedTuple):
    """A shard holds -inf, or a huge value."""

    tensor: str
    """It is equal on all ranks that hold a part of the tensor."""
    shard: str
    """It is equal on the replicas of a shard, whose values must count only once."""
    value: float
    is_accepted: bool = False
    """Whether the shard alone shows that the program may have set the huge value."""
    may_repeat: bool = True
    """Whether the same value in another shard shows that."""
    is_first: bool = False
    """Whether no earlier size is known, so that any huge value in another shard shows that."""


def _explains(other: Extreme, own: Extreme) -> bool:
    if other.shard == own.shard or math.isinf(other.value) != math.isinf(own.value):
        return False
    is_no_jump = other.is_accepted and abs(own.value) <= JUMP * abs(other.value)
    return own.is_first or is_no_jump or (own.may_repeat and own.value == other.value)


def parts_of_masks(extremes: Iterable[Extreme]) -> set[Extreme]:
    """Returns those that are not accepted, and that another shard of their tensor explains."""
    by_tensor = defaultdict[str, set[Extreme]](set)
    for each in extremes:
        by_tensor[each.tensor].add(each)
    return {
        own
        for several in by_tensor.values()
        for own in several
        if not own.is_accepted and any(_explains(other, own) for other in several)
    }
