# SPDX-License-Identifier: MIT
"""The source that keeps gradients that are not finite from a model's optimizers.

It acts in the optimizer's last pre-hook. By then a GradScaler, or the program, has seen the NaN and
has had its chance to skip the step. A fused optimizer skips on the device, and so does the guard.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, TypeAlias

import torch
from torch.optim import Optimizer

from byzccl import _C
from byzccl._health.findings import Finding
from byzccl._health.monitor import Monitor, Source, Step
from byzccl._health.optimizers import Listener, ModelOptimizers, found_inf_of, listen, parameters_of
from byzccl._messages import Repeat, say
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
    guarded = _GuardedClosure(closure, partial(guard.apply, optimizer))
    if "closure" in kwargs:
        return args, kwargs | {"closure": guarded}
    return (args[0], guarded, *args[2:]), kwargs


def _guard_of(optimizer: Optimizer) -> UpdateGuard | None:
    return _guards[optimizer]() if optimizer in _guards else None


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


class UpdateGuard(Source, Listener):
    """Each rank counts for itself, because damage after the reduction may strike only one."""

    name = "update guard"

    def __init__(
        self,
        optimizers: ModelOptimizers,
        enforces: bool,
        has_monitor: bool,
        is_replayed: Callable[[], bool] = bool,
        lasting: Collection[int] = (),
    ) -> None:
        """`lasting` gets the ids of the parameters whose gradients prove to stay non-finite."""
        self._is_replayed, self._lasting = is_replayed, lasting
        self._optimizers, self._enforces, self._has_monitor = optimizers, enforces, has_monitor
        self._case = "enforced" if enforces else "observed"
        self._core = _C.UpdateGuard()
        self._others: _C.UpdateGuard | None = None
        """Once there are such parameters, it counts the updates that others have lost too."""
        self._is_new_to_others = False
        """Whether an update has begun of which `_others` has seen no gradient yet."""
        self._guarded: set[int] = set()
        """The id of the first parameter of each call in the current update."""
        self._guarded_at: int | None = None
        """The reductions that had begun at the last call of apply()."""
        self._reported = self._before_load = 0
        self._notices = _C.GuardNotices(enforces)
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

    @outside_compiler
    def apply(self, optimizer: Optimizer) -> None:
        begins_update, found_inf = self._begins_update(optimizer), found_inf_of(optimizer)
        if self._lasting:
            self._others = self._others or _C.UpdateGuard()
            self._is_new_to_others |= begins_update
            if others := self._other_gradients(optimizer):
                self._others.apply(others, False, self._is_new_to_others, found_inf)
                self._is_new_to_others = False
        gradients = local_gradients(optimizer)
        unreadable = self._core.apply(gradients, self._enforces, begins_update, found_inf)
        if unreadable and not self._has_warned:
            self._has_warned = True
            say("update-not-guarded", count=unreadable)
        for count in () if self._has_monitor else filter(Repeat.TENFOLD.is_due, self._news()):
            say("non-finite-update", who="this rank", count=count, case=self._case)

    def _begins_update(self, optimizer: Optimizer) -> bool:
        """Replays begin no reduction on the host, so a repeated call then shows a new update."""
        groups = optimizer.param_groups
        first = next((id(each) for group in groups for each in group["params"]), id(optimizer))
        begins_update = self.has_new_gradients() or (self._is_replayed() and first in self._guarded)
        if begins_update:
            self._guarded.clear()
        if self._is_replayed():
            self._guarded.add(first)
        self._guarded_at = self._optimizers.reductions()
        return begins_update

    def _other_gradients(self, optimizer: Optimizer) -> list[torch.Tensor]:
        """Returns all gradients if most stay non-finite, because such a job is not learning."""
        trained = [each for each in parameters_of(optimizer) if each.grad is not None]
        others = [each for each in trained if id(each) not in self._lasting]
        # The program may have cleared the gradients of its other optimizers already.
        rest = [
            x
            for each in self._optimizers.all()
            if each is not optimizer
            for x in parameters_of(each)
        ]
        every = trained + [each for each in rest if each.requires_grad]
        lasting = sum(id(each) in self._lasting for each in every)
        counted = others if 2 * lasting <= len(every) else trained
        return [local_part(each.grad) for each in counted if each.grad is not None]

    def run(self) -> int:
        """Returns how many of the latest updates in a row had a gradient that was not finite."""
        counts = self._core.counts()
        run = counts.run if self._others is None else self._others.counts().run
        return min(run, counts.non_finite - self._before_load)

    def resume(self, counters: Mapping[str, int]) -> None:
        self._before_load = self._core.counts().non_finite

    def _news(self) -> range:
        before, self._reported = self._reported, self._core.counts().non_finite
        return range(before + 1, self._reported + 1)

    def after_step(self, monitor: Monitor, step: Step) -> list[Finding]:
        count = self._core.counts().non_finite
        return self._notices.after_step(monitor.core, step.number, step.reports, count)

    def before_close(self, monitor: Monitor) -> list[Finding]:
        return self._notices.before_close(monitor.core, self._core.counts().non_finite)

    def metrics(self) -> Mapping[str, float]:
        return {"non_finite_updates": self._core.counts().non_finite}
