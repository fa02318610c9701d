# SPDX-License-Identifier: MIT
"""Notices when any part of a model, or an optimizer, is about to be saved."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from functools import partial

import torch


class _Hook:
    def __init__(self, method: Callable[[], None]) -> None:
        self._method = weakref.WeakMethod(method)

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        self()  # torch.save(model) does not call state_dict().
        # A copy gets a hook that takes the same arguments, does nothing, and loads without byzccl.
        return partial, (slice,)

    def __call__(self, *_: object) -> None:
        if method := self._method():
            method()


def before_save(
    model: torch.nn.Module | None,
    optimizers: Iterable[torch.optim.Optimizer],
    method: Callable[[], None],
) -> None:
    """Makes each module and optimizer call `method`, which is held weakly, in state_dict()."""
    for optimizer in optimizers:
        optimizer.register_state_dict_pre_hook(_Hook(method))
    for module in () if model is None else model.modules():
        # A ScriptModule refuses the method, but its state_dict() runs the hooks.
        torch.nn.Module.register_state_dict_pre_hook(module, _Hook(method))
