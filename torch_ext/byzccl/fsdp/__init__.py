# SPDX-License-Identifier: MIT
"""Robust gradients for models under FSDP2 (fully_shard), and under HSDP."""

from byzccl.fsdp._reduce_scatter import RobustReduceScatter
from byzccl.fsdp._robust import Robust
from byzccl.fsdp._setup import robustify

__all__ = ["Robust", "RobustReduceScatter", "robustify"]
