# SPDX-License-Identifier: MIT
"""Follows a model's passes, so that one that ruins running statistics is undone.

torch_ext/csrc/replicas/running_statistics.hpp decides and acts. The hooks are on the outermost
module, because one on a layer would break the graph of a compiled model.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from functools import partial

import torch
from torch.distributed import PrefixStore

from byzccl import _C
from byzccl._collectives.store_meeting import timed
from byzccl._messages import say
from byzccl._monitor.job import Job
from byzccl._monitor.optimizers import Listener, listen, parameters_of
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import may_break_graph, outside_compiler
from byzccl._torch.isolation import is_isolated
from byzccl._torch.modules import own_buffers


class _Hook:
    """A hook of any kind. That of a copied or pickled model does nothing."""

    def __init__(self, call: Callable[[], None] | None = None) -> None:
        self._call = call

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        return _Hook, ()

    def __call__(self, *_: object) -> None:
        if not torch.compiler.is_compiling() or may_break_graph():
            self._run()

    @outside_compiler
    def _run(self) -> None:
        if self._call is not None:
            self._call()


class _SaveHook(_Hook):
    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        self()  # torch.save(model) does not call state_dict().
        return partial, (slice,)  # It takes the same arguments, and loads without byzccl.


class RunningStatistics(Listener):
    """The model keeps this object alive. It adds no hook to a model without such statistics."""

    def __init__(self, root: torch.nn.Module, enforces: bool, job: Job | None, name: str) -> None:
        """`name` tells the guards of one model apart."""
        self._layers = [
            (f"{path}.", weakref.ref(module))
            for path, module in (root.named_modules() if enforces else ())
            if any(_C.is_running_statistic(name) for name, _ in module.named_buffers(recurse=False))
        ]
        store = timed(PrefixStore(f"statistics/{name}", job.voters.store)) if job else None
        self._core = _C.RunningStatistics(store, job.voters.own if job else 0)
        self._job = weakref.ref(job) if job else lambda: None
        self._is_in_pass = False
        self._thread: int | None = None
        """That of the last pass. Any other might meet the statistics in the middle of an update."""
        self._until_look = 0
        """The parameters that optimizers step before the next look at the layers."""
        if self._layers:
            self._remember()  # It allocates, which a CUDA graph must not.
            listen(self, root)
            # A ScriptModule refuses the method, but its state_dict() runs the hooks.
            torch.nn.Module.register_state_dict_pre_hook(root, _SaveHook(self._catch_up))

    def follow(self, called: torch.nn.Module, *, has_pre_hook: bool = False) -> None:
        """Adds hooks to the module that the program calls. `has_pre_hook` if the caller has one."""
        if not self._layers:
            return
        if not has_pre_hook:
            torch.nn.Module.register_forward_pre_hook(called, _Hook(self._begin), prepend=True)
        torch.nn.Module.register_forward_hook(called, _Hook(self._after_pass))

    def _begin(self) -> None:
        self.before_pass()
        self.after_broadcast()

    def before_pass(self) -> None:
        # Activation checkpointing repeats a pass during backward, and a probe restores the buffers.
        if not self._layers or is_in_backward() or is_isolated():
            return
        self._catch_up()
        self._until_look = 0
        self._is_in_pass, self._thread = self._is_training(), threading.get_ident()
        if self._is_in_pass:
            self._remember()

    def _remember(self) -> None:
        """A load rewinds the job's step, but not its count of reductions."""
        job = self._job()
        self._core.remember(self._buffers(), job.optimizers.reductions() if job else 0)

    def after_broadcast(self) -> None:
        if self._is_in_pass and not is_in_backward() and not is_isolated():
            self._core.resume_growth()

    def _after_pass(self) -> None:
        if self._is_in_pass and not is_isolated():
            self._is_in_pass = False
            self._undo_damage(self._buffers(), may_have_loaded=False)

    def _undo_damage(self, buffers: list[tuple[str, torch.Tensor]], may_have_loaded: bool) -> None:
        self._core.undo_damage(buffers, may_have_loaded)
        if self._core.is_comparing():
            self._core.compare_ranks(buffers)
        if count := self._core.take_news():
            say("statistics-restored", count=count)

    def before_call(self, optimizer: torch.optim.Optimizer) -> None:
        """Small optimizers share a look, which would take longer than the step of each."""
        self._until_look -= len(parameters_of(optimizer))
        if self._until_look <= 0:
            self._until_look = len(self._layers)
            self._catch_up()

    def _catch_up(self) -> None:
        """Covers layers that the backward pass has run again, and a pass that skipped the hook."""
        if self._thread != threading.get_ident() or is_isolated():
            return
        buffers = self._buffers()
        if self._is_in_pass or self._core.has_run_again(buffers):
            self._undo_damage(buffers, may_have_loaded=True)
        elif self._core.is_comparing():
            self._core.compare_ranks(buffers)

    def _is_training(self) -> bool:
        return any(getattr(layer(), "training", False) for _, layer in self._layers)

    def _buffers(self) -> list[tuple[str, torch.Tensor]]:
        """A cast, a load or a pass may have replaced the tensors."""
        return [
            (prefix + name, buffer)
            for prefix, reference in self._layers
            if (layer := reference()) is not None
            for name, buffer in own_buffers(layer)
            if isinstance(buffer, torch.Tensor)
        ]


def guard(model: torch.nn.Module, enforces: bool, job: Job | None = None) -> None:
    """Guards the running statistics of a model that the program calls itself."""
    RunningStatistics(model, enforces, job, "root").follow(model)
