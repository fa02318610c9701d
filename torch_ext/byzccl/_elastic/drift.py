# SPDX-License-Identifier: MIT
"""Compares replicas bit for bit, and repairs those that differ from the majority (drift.hpp)."""

from __future__ import annotations

from collections.abc import Sequence

from byzccl import _C
from byzccl._distributed.reduction_sequence import ReductionSequence
from byzccl._elastic.replica_parts import Part
from byzccl.errors import Drift

_PIECE = _C.healed_piece


def _outvote(exchanges: ReductionSequence, part: Part) -> None:
    """Overwrites `part` with the bits that most ranks hold."""
    _C.outvote(exchanges, part, _PIECE)


def check(exchanges: ReductionSequence, parts: Sequence[Part], heal: bool) -> tuple[Drift, ...]:
    """Compares the parts of all ranks, as byzccl.check_replicas describes."""
    exchanges.rewind()
    found = _C.compare_replicas(exchanges, parts, heal)
    for place in found.places:
        _outvote(exchanges, parts[place])
    _C.confirm_healed(exchanges, parts, found)
    return tuple(found.drifts)
