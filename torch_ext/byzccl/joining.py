# SPDX-License-Identifier: MIT
"""A replica for those who join: the model, the optimizer's state and the step of most ranks."""

from __future__ import annotations

import torch

from byzccl import _C, drift
from byzccl.communicator import Communicator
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
    agreed, lacks_state = _C.agree_on_step(Exchanges(communicator), step, has_state)
    if optimizer is not None and lacks_state:
        _begin_state(optimizer)
    with torch.no_grad():
        drift.check(Exchanges(communicator), parts_of(module, optimizer), heal=True)
    return agreed
