# SPDX-License-Identifier: MIT
"""What a DDP model needs to continue training after ranks are lost."""

from __future__ import annotations

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl._torch import ddp as torch_ddp


class FirstBuckets:
    """Keeps DDP's initial buckets if ranks are lost before it has rebuilt them.

    DDP rebuilds them before its second step, or the third with a static graph. It broadcasts their
    order over its own group, and would wait there for the lost ranks.
    """

    def __init__(self) -> None:
        self._begun = 0

    def keep(self, ddp: DistributedDataParallel, begun: int) -> None:
        """Call it before each forward pass after a loss, with the number of reductions so far."""
        # A second reset before the next reduction would disarm a pending backward pass.
        if begun != self._begun and torch.is_grad_enabled():
            torch_ddp.keep_buckets(ddp)
            self._begun = begun


def check_survival(ddp: DistributedDataParallel, rule: _C.Rule, robust_buffers: bool) -> None:
    """Raises InvalidArgument if the rule has no f, or DDP needs every rank in every step."""
    torch_ddp.check_recovery()
    broadcasts_buffers = (
        ddp.broadcast_buffers and torch_ddp.named_buffers(ddp) and not robust_buffers
    )
    _C.check_training(
        rule,
        survives=True,
        finds_unused=bool(ddp.find_unused_parameters),
        broadcasts_buffers=bool(broadcasts_buffers),
    )
