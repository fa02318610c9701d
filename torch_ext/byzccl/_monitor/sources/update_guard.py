# SPDX-License-Identifier: MIT
"""Keeps gradients that are not finite from a model's optimizers.

It acts in the optimizer's last pre-hook. By then a GradScaler, or the program, has seen the NaN and
has had its chance to skip the step. A fused optimizer skips on the device, and so does the guard.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, TypeAlias

import torch
from torch.optim import Optimizer

from byzccl import _C
from byzccl._messages import Repeat, say
from byzccl._monitor.optimizers import (
    Listener,
    ModelOptimizers,
    found_inf_of,
    listen,
    parameters_of,
)
from byzccl._torch.compiler import may_break_graph, outside_compiler
from byzccl._torch.optim import local_gradients
from byzccl._torch.tensors import local_part

_Arguments: TypeAlias = tuple[tuple[Any, ...], dict[str, Any]]

_guards = weakref.WeakKeyDictionary[Optimizer, "weakref.ref[UpdateGuard]"]()
"""The optimizers that have our hook. One that trains several models needs only one guard."""


def _hook(optimizer: Optimizer, args: Any, kwargs: dict[str, Any]) -> _Arguments | None:
    """It refers to no guard, so that the optimizer can still be copied and pickled."""
    if torch.compiler.is_compiling() and not may_break_graph():
        return None
    changed: _Arguments | None = _guard_call(optimizer, args, kwargs)
    return changed


@outside_compiler
def _guard_call(optimizer: Optimizer, args: Any, kwargs: dict[str, Any]) -> _Arguments | None:
    guard = _guard_of(optimizer)
    if guard is None or kwargs.get("grad_scaler") is not None:
        return None
    closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
    if not callable(closure) or guard.has_new_gradients():
        guard.apply(optimizer)
    if not callable(closure):
        return None
    guarded = _GuardedClosure(closure, partial(_guard_after_closure, guard, optimizer))
    if "closure" in kwargs:
        return args, kwargs | {"closure": guarded}
    return (args[0], guarded, *args[2:]), kwargs


@outside_compiler
def _guard_after_closure(guard: UpdateGuard, optimizer: Optimizer) -> None:
    guard.apply(optimizer)


def _guard_of(optimizer: Optimizer) -> UpdateGuard | None:
    guard = _guards.get(optimizer)
    return None if guard is None else guard()


class _GuardedClosure:
    """A closure computes its gradients inside step(), as under Lightning."""

    def __init__(self, closure: Callable[..., object], guard: Callable[[], None]) -> None:
        self._closure, self._guard = closure, guard

    def __call__(self, *args: object, **kwargs: object) -> object:
        loss = self._closure(*args, **kwargs)
        self._guard()
        return loss

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_closure"), name)


class UpdateGuard(Listener):
    """Each rank counts for itself, because damage after the reduction may strike only one."""

    def __init__(
        self,
        optimizers: ModelOptimizers,
        enforces: bool,
        driver: _C.Driver | None = None,
        is_replayed: Callable[[], bool] = bool,
        lasting: Collection[int] = (),
    ) -> None:
        """`lasting` gets the ids of the parameters whose gradients prove to stay non-finite.

        Without a `driver`, it warns by itself.
        """
        self._is_replayed, self._lasting = is_replayed, lasting
        self._optimizers = optimizers
        self._warns = driver is None
        self._case = "enforced" if enforces else "observed"
        self._core = _C.GuardedUpdates(enforces) if driver is None else driver.guard()
        self._guarded_at: int | None = None
        """The reductions that had begun at the last call of apply()."""
        self._reported = 0
        self._has_warned = False
        listen(self, breaks_graphs=True)

    def before_call(self, optimizer: Optimizer) -> None:
        """Torch runs an optimizer's own hooks after the global ones, so ours joins this call."""
        if _guard_of(optimizer) is None and self._optimizers.updates_model(optimizer):
            if optimizer not in _guards:
                optimizer.register_step_pre_hook(_hook)
            _guards[optimizer] = weakref.ref(self)

    def has_new_gradients(self) -> bool:
        return self._optimizers.reductions() != self._guarded_at

    def apply(self, optimizer: Optimizer) -> None:
        """It may run for each parameter, so it avoids keywords, which pybind11 matches slowly."""
        reductions, is_replayed = self._optimizers.reductions(), self._is_replayed()
        unreadable = self._core.apply(
            local_gradients(optimizer),
            id(next(iter(parameters_of(optimizer)), optimizer)) if is_replayed else 0,
            reductions != self._guarded_at,
            is_replayed,
            found_inf_of(optimizer),
            self._describe_lasting(optimizer) if self._lasting else None,
        )
        self._guarded_at = reductions
        if unreadable and not self._has_warned:
            self._has_warned = True
            say("update-not-guarded", count=unreadable)
        for count in filter(Repeat.TENFOLD.is_due, self._news()) if self._warns else ():
            say("non-finite-update", who="this rank", count=count, case=self._case)

    def _describe_lasting(self, optimizer: Optimizer) -> _C.LastingParameters:
        own = [each for each in parameters_of(optimizer) if each.grad is not None]
        # The program may have cleared the gradients of its other optimizers already.
        rest = [
            x
            for each in self._optimizers.all()
            if each is not optimizer
            for x in parameters_of(each)
        ]
        trained = own + [each for each in rest if each.requires_grad]
        others = [each.grad for each in own if id(each) not in self._lasting]
        return _C.LastingParameters(
            parameters=sum(id(each) in self._lasting for each in trained),
            trained=len(trained),
            others=[local_part(each) for each in others if each is not None],
        )

    def _news(self) -> range:
        before, self._reported = self._reported, self._core.non_finite()
        return range(before + 1, self._reported + 1)
