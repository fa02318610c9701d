# SPDX-License-Identifier: MIT
"""Robust gradients for DistributedDataParallel."""

from byzccl._collectives.injection import Tamper as Tamper
from byzccl.ddp._robust import Robust
from byzccl.ddp._setup import robustify

__all__ = ["Robust", "robustify"]
