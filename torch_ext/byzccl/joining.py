# SPDX-License-Identifier: MIT
"""A replica for those who join: the model, the optimizer's state and the step of most ranks."""

from __future__ import annotations

import torch

from byzccl import drift
from byzccl.communicator import Communicator
from byzccl.errors import DriftError
from byzccl.exchanges import Exchanges
from byzccl.replica_parts import parts_of


def _begin_state(optimizer: torch.optim.Optimizer) -> None:
    """Makes the tensors that an optimizer has after its first step. Their values, and what becomes
    of the parameters, do not matter: they are those of a rank that joins."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None
    optimizer.step()
    optimizer.zero_grad()


def catch_up(
    communicator: Communicator,
    module: torch.nn.Module,
    optimizer: torch.optim.Optimizer | None,
    step: int,
) -> int:
    """Compares the replicas of all ranks, and gives those that differ what most ranks hold.

    Returns the step that most ranks are at. Raises DriftError on all of them if no majority agrees.
    """
    has_state = optimizer is not None and len(optimizer.state) > 0
    own = torch.tensor([step, has_state], dtype=torch.int64, device="cpu")
    exchanges = Exchanges(communicator)
    most, is_held = exchanges.majority(own[None], lambda most, held: (most[0], held[0]))
    if not is_held:
        table, ranks = exchanges.gather(own)
        steps = ", ".join(f"rank {rank} at {int(table[rank, 0])}" for rank in ranks)
        raise DriftError(f"no majority of the ranks is at the same step: {steps}")
    agreed, most_have_state = most.tolist()
    if optimizer is not None and most_have_state and not has_state:
        _begin_state(optimizer)
    with torch.no_grad():
        drift.check(Exchanges(communicator), parts_of(module, optimizer), heal=True)
    return int(agreed)
