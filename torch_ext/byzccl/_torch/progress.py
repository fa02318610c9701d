# SPDX-License-Identifier: MIT
"""Shows how far a training loop has come: its passes, its collectives and its optimizers."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from torch.amp.grad_scaler import GradScaler
from torch.distributed.algorithms.join import Join
from torch.optim import Optimizer

from byzccl._torch.c10d import all_groups
from byzccl._torch.requirements import require

_removed: dict[int, tuple[object, object]] = {}
"""By id(): each removed wrapper that a later one still calls, and the function that it wraps."""


def check_progress() -> None:
    """Raises InvalidArgument if this torch lacks what this module needs."""
    require(
        torch,
        """autograd._get_sequence_nr autograd._engine_run_backward optim.Optimizer.profile_hook_step
        distributed.ProcessGroup._get_sequence_number_for_group
        amp.GradScaler._found_inf_per_device
        torch._dynamo.eval_frame:skip_code""",
    )


def count_nodes() -> int:
    """Returns how many nodes autograd has recorded in this thread. A forward pass adds some."""
    return torch._C._autograd._get_sequence_nr()


def count_communication() -> int:
    """Returns a number that changes when this rank begins a collective with any other rank."""
    groups: list[Any] = all_groups()
    total = 0
    for group in groups:
        with suppress(RuntimeError):  # Its backend keeps no count.
            total += group._get_sequence_number_for_group() if group.size() > 1 else 0
    return total


def has_built_optimizer(kind: type[Optimizer] = Optimizer) -> bool:
    """Returns whether this process has ever built an optimizer whose step() runs hooks."""
    return hasattr(kind.step, "hooked") or any(map(has_built_optimizer, kind.__subclasses__()))


@functools.cache
def _code_of_step() -> object:
    return Optimizer.profile_hook_step(lambda: None).__code__


def is_inner_step() -> bool:
    """Returns whether the step() whose hook is running was called by another step()."""
    frame: FrameType | None = sys._getframe()
    steps, code = 0, _code_of_step()
    while frame is not None:
        steps, frame = steps + (frame.f_code is code), frame.f_back
    return steps > 1


def around_backward(call: Callable[[bool], None]) -> Callable[[], None]:
    """Calls `call(False)` before each backward() and `call(True)` after it, in the caller's thread.

    Returns the function that ends this. No hook of torch can serve, because they all run inside the
    pass, which discards changes to the thread's state, and on CUDA in another thread.
    """
    from torch._dynamo.eval_frame import skip_code

    autograd: Any = torch.autograd
    inner, calls = autograd._engine_run_backward, [call]

    def run_backward(*args: Any, **kwargs: Any) -> Any:
        if not kwargs.get("accumulate_grad"):
            return inner(*args, **kwargs)
        for each in calls:
            each(False)
        result = inner(*args, **kwargs)
        for each in calls:
            each(True)
        return result

    skip_code(run_backward.__code__)
    return _install(autograd, "_engine_run_backward", run_backward, calls)


def around_join(call: Callable[[bool], None]) -> Callable[[], None]:
    """Calls `call(False)` when this rank joins, and `call(True)` when all ranks of the job have.

    Returns the function that ends this. Only the program that makes a Join can give it a hook.
    """
    inner, calls = Join.__exit__, [call]

    def leave(join: Join, kind: Any, *error: Any) -> Any:
        group = getattr(join, "_process_group", None) if getattr(join, "_enable", False) else None
        if kind is not None or group is None or group.size() != dist.get_world_size():
            return inner(join, kind, *error)
        for each in calls:
            each(False)
        result = inner(join, kind, *error)
        for each in calls:
            each(True)
        return result

    return _install(Join, "__exit__", leave, calls)


def around_scaled_step(call: Callable[[GradScaler, object, bool], None]) -> Callable[[], None]:
    """Calls `call(scaler, optimizer, has_ended)` before and after an enabled GradScaler's step().

    Returns the function that ends this. A skipped update runs no hook of torch.
    """
    from torch._dynamo.eval_frame import skip_code

    inner, calls = GradScaler.step, [call]

    def step(self: GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        if not self.is_enabled():
            return inner(self, optimizer, *args, **kwargs)
        for each in calls:
            each(self, optimizer, False)
        result = inner(self, optimizer, *args, **kwargs)
        for each in calls:
            each(self, optimizer, True)
        return result

    skip_code(step.__code__)
    return _install(GradScaler, "step", functools.wraps(inner)(step), calls)


def has_overflowed(scaler: GradScaler, optimizer: Optimizer) -> bool:
    """Call it between the scaler's step() and update(). It waits for the device."""
    return any(each.item() for each in scaler._found_inf_per_device(optimizer).values())


def _install(owner: object, name: str, wrapper: object, calls: list[Any]) -> Callable[[], None]:
    inner = getattr(owner, name)

    def remove() -> None:
        calls.clear()
        _removed[id(wrapper)] = wrapper, inner
        while (outermost := id(getattr(owner, name))) in _removed:  # A later wrapper must stay.
            setattr(owner, name, _removed.pop(outermost)[1])

    setattr(owner, name, wrapper)
    return remove
