# SPDX-License-Identifier: MIT
"""Compares replicas bit for bit, and repairs those that differ from the majority (drift.hpp)."""

from __future__ import annotations

from collections.abc import Sequence

from byzccl import _C
from byzccl._collectives.reduction_sequence import ReductionSequence
from byzccl._monitor.replicas.replica_parts import Part
from byzccl.errors import Drift

_PIECE = _C.healed_piece


def check(exchanges: ReductionSequence, parts: Sequence[Part], heal: bool) -> tuple[Drift, ...]:
    """Compares the parts of all ranks, as byzccl.check_replicas describes."""
    exchanges.rewind()
    return tuple(_C.check_replicas(exchanges, parts, heal, _PIECE))
