# SPDX-License-Identifier: MIT
"""Warns of an environment variable that must be equal on all ranks, and is not."""

from __future__ import annotations

from torch.distributed import Store

from byzccl import _C
from byzccl._collectives.store_meeting import timed
from byzccl._messages import announce


def compare_variables(store: Store, job_rank: int, size: int) -> None:
    """It waits for no other rank. csrc/health/variables.hpp has the method."""
    for warning in _C.compare_variables(timed(store), job_rank, size):
        announce(warning)
