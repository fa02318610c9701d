# SPDX-License-Identifier: MIT
"""A replica for those who join: the model, the optimizer's state and the step of the survivors."""

from __future__ import annotations

import torch

from byzccl import _C, drift
from byzccl.communicator import Communicator
from byzccl.exchanges import Exchanges
from byzccl.replica_parts import parts_of


def _match_state(
    optimizer: torch.optim.Optimizer, parameters: list[torch.Tensor], wanted: list[bool]
) -> None:
    """Gives the optimizer a state for exactly the `wanted` parameters.

    A state is created by a step, so the caller must overwrite it and its parameter afterwards.
    """
    missing = set()
    for parameter, is_wanted in zip(parameters, wanted, strict=True):
        if not is_wanted:
            optimizer.state.pop(parameter, None)
        elif not optimizer.state.get(parameter):
            missing.add(parameter)
    if not missing:
        return
    for parameter in parameters:
        parameter.grad = torch.zeros_like(parameter) if parameter in missing else None
    optimizer.step()
    optimizer.zero_grad()


def catch_up(
    communicator: Communicator,
    module: torch.nn.Module,
    optimizer: torch.optim.Optimizer | None,
    step: int,
    votes: bool,
) -> int:
    """Gives every rank the replica that most of the voting ranks hold, and returns their step.

    Raises DriftError on all ranks if no majority of the voting ones agrees.
    """
    parameters, has_state = [], []
    if optimizer is not None:
        parameters = [each for group in optimizer.param_groups for each in group["params"]]
        has_state = [bool(optimizer.state.get(each)) for each in parameters]
    agreed, wanted = _C.agree_on_step(Exchanges(communicator, votes), step, has_state)
    if optimizer is not None:
        _match_state(optimizer, parameters, wanted)
    with torch.no_grad():
        drift.check(Exchanges(communicator, votes), parts_of(module, optimizer), heal=True)
    return agreed
