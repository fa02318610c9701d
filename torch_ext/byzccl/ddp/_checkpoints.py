# SPDX-License-Identifier: MIT
"""Keeps a model from being saved after an optimizer step on the gradients of a failed reduction.

On a CUDA device, `backward()` returns once the reduction is enqueued. If it fails after that, the
gradients become NaN, and the optimizer's step runs before any call can raise.
"""

from __future__ import annotations

import weakref
from functools import partial
from typing import TYPE_CHECKING

import torch

from byzccl.errors import Error

if TYPE_CHECKING:
    from byzccl.ddp import Robust


class _Guard:
    """A state_dict pre-hook."""

    def __init__(self, robust: Robust) -> None:
        self._robust = weakref.ref(robust)

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        # A copy gets a hook that takes the same arguments, does nothing, and loads without byzccl.
        return partial, (slice,)

    def __call__(self, module: torch.nn.Module, prefix: str, keep_vars: bool) -> None:
        robust = self._robust()
        if robust is None:
            return
        robust.report()  # waits until the steps so far have finished or failed
        error = robust.error
        if error is None:
            return
        # The parameters are sound if the step was skipped or a checkpoint has been loaded since.
        for name, parameter in module.named_parameters():
            if parameter.requires_grad and parameter.isnan().any():
                raise Error(
                    f"the parameter {name} contains NaN after a failed reduction, so the model "
                    f"must not be saved; load the last checkpoint instead. The failure: {error}"
                ) from error


def guard(module: torch.nn.Module, robust: Robust) -> None:
    """Makes `module.state_dict()` raise Error if a failed reduction has left NaN in a parameter."""
    # A ScriptModule refuses the method, but its state_dict() runs the hooks.
    torch.nn.Module.register_state_dict_pre_hook(module, _Guard(robust))
