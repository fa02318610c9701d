# SPDX-License-Identifier: MIT
"""Keeps a model from being saved after an optimizer step on the gradients of a failed reduction.

On a CUDA device, `backward()` returns once the reduction is enqueued. If it fails after that, the
gradients become NaN, and the optimizer's step runs before any call can raise. The recipes guard
that update, so their model only loses the step.
"""

from __future__ import annotations

import weakref
from functools import partial
from typing import Protocol

import torch

from byzccl._base.arguments import to_local
from byzccl.errors import Error


class _Robust(Protocol):
    def _wait_for_failure(self) -> BaseException | None:
        """Waits until the steps so far have finished, and returns the error if they failed."""


class _Guard:
    """A state_dict pre-hook."""

    def __init__(self, robust: _Robust) -> None:
        self._robust = weakref.ref(robust)

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        # A copy gets a hook that takes the same arguments, does nothing, and loads without byzccl.
        return partial, (slice,)

    def __call__(self, module: torch.nn.Module, prefix: str, keep_vars: bool) -> None:
        robust = self._robust()
        error = None if robust is None else robust._wait_for_failure()
        if error is None:
            return
        # The parameters are sound if the step was skipped or a checkpoint has been loaded since.
        for name, parameter in module.named_parameters():
            # A test of the whole DTensor would be a collective, in which a rank may be missing.
            if parameter.requires_grad and to_local(parameter).isnan().any():
                raise Error(
                    f"the parameter {name} contains NaN after a failed reduction, so the model "
                    f"must not be saved; load the last checkpoint instead. The failure: {error}"
                ) from error


def guard(module: torch.nn.Module, robust: _Robust) -> None:
    """Makes `module.state_dict()` raise Error if a failed reduction has left NaN in a parameter."""
    # A ScriptModule refuses the method, but its state_dict() runs the hooks.
    torch.nn.Module.register_state_dict_pre_hook(module, _Guard(robust))
