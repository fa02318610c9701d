# SPDX-License-Identifier: MIT
"""The Robust of a plain module in a job of one process. Frameworks wrap no model there."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch.distributed import HashStore
from torch.nn.parameter import is_lazy

from byzccl._base.machine import supports_cuda, this_machine
from byzccl._collectives.voters import Voters
from byzccl._messages import say
from byzccl._monitor import coverage
from byzccl._monitor.model import WeakModel
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import may_break_graph, outside_compiler
from byzccl._torch.isolation import is_isolated
from byzccl._torch.modules import trainable_ids
from byzccl._torch.tensors import is_capturing
from byzccl._training import running_statistics, setting
from byzccl.fsdp._robust import Robust
from byzccl.fsdp._selections import Selections


class _Steps:
    """Counts each backward pass as a step. It is a forward pre-hook, which keeps `robust` alive."""

    def __init__(self, model: torch.nn.Module, robust: Robust) -> None:
        self._robust, self._selections = robust, robust._selections
        self._selections.passes.before_step = self._count_step
        self._hooked: set[int] = set()
        self._follow_parameters(model)
        # A ScriptModule refuses the method, but its call runs the hooks.
        torch.nn.Module.register_forward_pre_hook(model, self, prepend=True)

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        return getattr, ({}, "get")  # A copy's hook returns the inputs, and loads without byzccl.

    def __call__(self, model: torch.nn.Module, _: object) -> None:
        if not torch.compiler.is_compiling() or may_break_graph():
            self._before_forward(model)

    @outside_compiler
    def _before_forward(self, model: torch.nn.Module) -> None:
        if is_in_backward() or is_isolated():
            return
        self._selections.passes.abandon_step()
        self._follow_parameters(model)
        if is_capturing() and torch.is_grad_enabled():
            self._robust._job.note_capture()
        self._robust._begin_step()

    def _follow_parameters(self, model: torch.nn.Module) -> None:
        """The program may add or unfreeze some at any time."""
        if new := trainable_ids([model]) - self._hooked:
            for each in (x for x in model.parameters() if id(x) in new and not is_lazy(x)):
                each.register_post_accumulate_grad_hook(self._after_gradient)
                self._hooked.add(id(each))
            coverage.guard(self, model.parameters())

    @outside_compiler
    def _after_gradient(self, _: torch.Tensor) -> None:
        if not is_isolated():
            self._selections.passes.enter()

    def _count_step(self) -> None:
        self._robust._begin_step()
        self._selections.count_alone()


def alone(model: torch.nn.Module, arguments: Mapping[str, Any]) -> Robust:
    rule, options, step = chosen = setting.choose(arguments, 1)
    devices = [each.device for each in model.parameters()] or [torch.device("cpu")]
    voters = Voters(0, True, lambda: (0,), (this_machine(devices[0]),), HashStore(), "rank")
    setting.announce(chosen, voters)
    robust = Robust(Selections(rule, 1, 0, options, step), [], voters)
    readable = {"cpu", "meta", *["cuda"] * supports_cuda()}
    if unreadable := sum(each.type not in readable for each in devices):
        say("update-not-guarded", count=unreadable)
        return robust._configure({**arguments, "discard_non_finite": False})
    robust._job.describe(WeakModel(model))
    _Steps(model, robust)
    running_statistics.guard(model, robust.enforce)
    return robust._configure(arguments)
