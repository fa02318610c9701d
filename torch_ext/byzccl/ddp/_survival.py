# SPDX-License-Identifier: MIT
"""What a DDP model needs to continue training after ranks are lost."""

from __future__ import annotations

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl.ddp import _buffers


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
        if ddp._has_rebuilt_buckets or begun == self._begun or not torch.is_grad_enabled():
            return
        ddp.reducer._check_reducer_finalized()  # The reset would hide unused parameters.
        ddp.reducer._reset_state()  # Without a recorded order of gradients, DDP rebuilds nothing.
        self._begun = begun


def check_survival(ddp: DistributedDataParallel, rule: _C.Rule, robust_buffers: bool) -> None:
    """Raises InvalidArgument if the rule has no f, or DDP needs every rank in every step."""
    broadcasts_buffers = ddp.broadcast_buffers and _buffers.named(ddp) and not robust_buffers
    _C.check_training(
        rule,
        survives=True,
        finds_unused=bool(ddp.find_unused_parameters),
        broadcasts_buffers=bool(broadcasts_buffers),
    )
