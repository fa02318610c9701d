# SPDX-License-Identifier: MIT
"""Checks whether a DDP model can continue training after ranks are lost."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl.ddp import _buffers
from byzccl.errors import TransportError


def check_start(lost: Sequence[int], begun: int, ddp: DistributedDataParallel) -> None:
    """Raises TransportError if ranks were lost before DDP has agreed with them on its buckets.

    DDP does that before its second step, or the third with a static graph, and would wait for the
    lost ranks.
    """
    if not lost or begun > 1 + ddp.static_graph or not torch.is_grad_enabled():
        return
    raise TransportError(
        f"ranks {', '.join(map(str, lost))} were lost in the first steps, in which DDP itself "
        "needs every rank: create a new DDP model on the surviving ranks",
        lost,
    )


def check_survival(ddp: DistributedDataParallel, rule: _C.Rule, robust_buffers: bool) -> None:
    """Raises InvalidArgument if the rule has no f, or DDP needs every rank in every step."""
    broadcasts_buffers = ddp.broadcast_buffers and _buffers.named(ddp) and not robust_buffers
    _C.check_training(
        rule,
        survives=True,
        finds_unused=bool(ddp.find_unused_parameters),
        broadcasts_buffers=bool(broadcasts_buffers),
    )
