# SPDX-License-Identifier: MIT
"""Hooks on all optimizers, their shards, and the state of a GradScaler."""

from __future__ import annotations

import sys
import traceback
import weakref
from collections.abc import Callable, Mapping

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim.optimizer import (
    Optimizer,
    _global_optimizer_post_hooks,
    _global_optimizer_pre_hooks,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.hooks import RemovableHandle

from byzccl._torch.requirements import require
from byzccl._torch.tensors import is_dtensor, local_part

_Hook = Callable[[Optimizer, object, object], None]


class StepHooks:
    """Two hooks around the step of every optimizer, which are removed with their last owner."""

    def __init__(self, before: _Hook, after: _Hook) -> None:
        self._before, self._after = before, after
        self._owners: set[int] = set()
        self._handles: list[RemovableHandle] = []

    def keep_for(self, owner: object) -> None:
        if id(owner) not in self._owners:
            self._owners.add(id(owner))
            weakref.finalize(owner, self._release, id(owner))
        self._handles = self._handles or [
            register_optimizer_step_pre_hook(self._before),
            register_optimizer_step_post_hook(self._after),
        ]

    def _release(self, owner: int) -> None:
        self._owners.discard(owner)
        if not self._owners and _can_remove_hooks():
            while self._handles:
                self._handles.pop().remove()


def _can_remove_hooks() -> bool:
    """The garbage collector may run in step(), which raises if its remaining hooks change."""
    if max(len(_global_optimizer_pre_hooks), len(_global_optimizer_post_hooks)) <= 1:
        return True
    return not any(
        frame.f_globals.get("__name__") == "torch.optim.optimizer"
        for innermost in sys._current_frames().values()
        for frame, _ in traceback.walk_stack(innermost)
    )


def is_zero_redundancy(optimizer: Optimizer) -> bool:
    """Spares a program without ZeroRedundancyOptimizer its slow import."""
    kind = getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ())
    return isinstance(optimizer, kind)


def has_shards(optimizer: Optimizer) -> bool:
    """Returns whether this rank holds only a part of some parameter."""
    parameters = (each for group in optimizer.param_groups for each in group["params"])
    return any(local_part(each).shape != each.shape for each in filter(is_dtensor, parameters))


def local_gradients(optimizer: Optimizer) -> list[torch.Tensor]:
    """Returns this rank's values of the gradients. It runs in every step."""
    gradients = [each.grad for group in optimizer.param_groups for each in group["params"]]
    return [x if type(x) is torch.Tensor else local_part(x) for x in gradients if x is not None]


def check_scaler(scaler: GradScaler) -> None:
    """Raises InvalidArgument if this torch lacks what forget_step() needs."""
    if scaler.is_enabled():
        require(scaler, "_per_optimizer_states")


def forget_step(scaler: GradScaler) -> None:
    """Lets a scaler step again without update()."""
    if scaler.is_enabled():
        scaler._per_optimizer_states.clear()


def steps_of(optimizer: Optimizer) -> int:
    """Returns 0 for an optimizer that keeps no count, as SGD."""
    states = [*optimizer.state.values(), *optimizer.param_groups]
    counts = (each.get("step") for each in states if isinstance(each, Mapping))
    numbers = (
        each.item() if type(each) is torch.Tensor and each.numel() == 1 else each for each in counts
    )
    return max(
        (int(each) for each in numbers if isinstance(each, (int, float)) and 0 <= each < 2**53),
        default=0,
    )
