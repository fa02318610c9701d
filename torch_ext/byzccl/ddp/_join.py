# SPDX-License-Identifier: MIT
"""Tells the hook which ranks have run out of data under Join, so that their zeros do not vote."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl._collectives.capture import is_capturing
from byzccl._torch.ddp import counts_joined_ranks
from byzccl.ddp import _buffers
from byzccl.options import StepOptions


def leave_out_joined(
    model: DistributedDataParallel, hook: _C.ReducerHook, step: StepOptions, has_joined: bool
) -> None:
    """Call it on all ranks before each reduction. It waits for the device.

    Like Join's own counters, it uses the model's group, and trusts what the ranks report.
    """
    _buffers.note_join(model, has_joined)
    if is_capturing(model.device):  # Replays run without Join.
        return
    participates = step.participating and step.weights != 0
    own = torch.tensor([has_joined, participates], dtype=torch.int32, device=model.device)
    gathered = [torch.empty_like(own) for _ in range(model.process_group.size())]
    dist.all_gather(gathered, own, group=model.process_group)
    ranks = torch.stack(gathered).tolist()
    if any(joined for joined, _ in ranks):
        voting = [rank for rank, (joined, votes) in enumerate(ranks) if votes and not joined]
        zeros = sum(bool(joined and votes) for joined, votes in ranks)
        hook.leave_out_once(has_joined, voting, zeros if counts_joined_ranks(model) else 0)
