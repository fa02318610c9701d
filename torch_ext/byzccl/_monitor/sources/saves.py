# SPDX-License-Identifier: MIT
"""The source that notices saves. csrc/health/inspections/saves.hpp decides what follows."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial

import torch

from byzccl import _C
from byzccl._base.interrupts import is_interrupt
from byzccl._base.user_input import error_line
from byzccl._messages import say
from byzccl._monitor.monitor import Monitor, Source, Step
from byzccl._monitor.sources.finite_values import FiniteValues
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.tensors import is_capturing
from byzccl.errors import Error


class _Hook:
    """A pre-hook of state_dict(), for a module or an optimizer."""

    def __init__(self, saves: Saves, is_root: bool) -> None:
        self._saves, self._is_root = weakref.ref(saves), is_root

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        if self._is_root and (saves := self._saves()) is not None:
            saves.values.was_copied = True
            saves.inspect()  # torch.save(model) does not call state_dict().
        # A copy gets a hook that takes the same arguments, does nothing, and loads without byzccl.
        return partial, (slice,)

    def __call__(self, owner: object, prefix: str = "", keep_vars: bool = False) -> None:
        # A part of the model has a prefix unless it is saved alone. Only tracers keep variables.
        is_save = (self._is_root or not prefix) and not keep_vars
        if is_save and (saves := self._saves()) is not None:
            saves.inspect()


class Saves(Source):
    """It adds its hooks once the model has run, because the memory may be uninitialized before."""

    name = "saves"

    def __init__(
        self,
        monitor: Monitor,
        values: FiniteValues,
        unverified: Callable[[], AbstractContextManager[None]],
        next_step: Callable[[], int] | None = None,
    ) -> None:
        """Without `next_step`, a save follows the last step that the monitor has got."""
        self._monitor, self.values, self._unverified = weakref.ref(monitor), values, unverified
        self._next_step = next_step
        self.take_in: Callable[[], None] = lambda: None
        """Gives the monitor the steps that it gets on all ranks before the next one."""
        self.untaken: Callable[[bool], Sequence[tuple[int, _C.Report]]] = lambda may_wait: ()
        """Returns the reports that the monitor has yet to get, with their steps."""
        self.wrong_step: int | None = None
        """The first of those whose wrong sum the model has got, at the last save of the state."""
        self._hooked = weakref.WeakSet[object]()
        self._process, self._thread = os.getpid(), threading.get_ident()
        self._steps = 0
        self._has_run = self._has_warned = False

    def before_step(self, monitor: Monitor) -> tuple[()]:
        if not self._has_run:
            self._has_run = True
            if monitor.settings.stops:
                self.watch_saves(monitor)
        return ()

    def after_step(self, monitor: Monitor, step: Step) -> tuple[()]:
        self._steps, self._has_run = step.number + 1, True
        if monitor.settings.stops and not all(x in self._hooked for x in monitor.optimizers.all()):
            self.watch_saves(monitor)
        return ()

    def watch_saves(self, monitor: Monitor) -> None:
        for optimizer in monitor.optimizers.all():
            if optimizer not in self._hooked:
                self._hooked.add(optimizer)
                optimizer.register_state_dict_pre_hook(_Hook(self, is_root=False))
        # An observer that stops nothing leaves alone the modules that it was not given.
        roots = monitor.modules() if monitor.settings.stops else [monitor.root()]
        for root in roots:
            for module in () if root is None or root in self._hooked else root.modules():
                # A ScriptModule refuses the method, but its state_dict() runs the hooks.
                torch.nn.Module.register_state_dict_pre_hook(module, _Hook(self, module is root))
                self._hooked.add(module)

    def before_save(self, monitor: Monitor) -> None:
        self.wrong_step = self.inspect(is_own=True)

    def inspect(self, is_own: bool = False, is_certain: bool = False) -> int | None:
        """Raises FaultyDeviceError if `on_fault` keeps the model from being saved.

        `is_own` for byzccl's state, which is read between steps, and has waited for the device.
        `is_certain` if the program has said that it saves.
        """
        if torch.compiler.is_compiling() or is_in_backward() or is_capturing():
            return None
        monitor = self._monitor()
        if monitor is None or not self._has_run or os.getpid() != self._process:
            return None
        if is_own and threading.get_ident() == self._thread:
            self.take_in()
        step = self._steps if self._next_step is None else self._next_step()
        update = monitor.optimizers.updates_before(step) or step
        search = partial(self._search, monitor, is_certain)

        def reports(may_wait: bool) -> Sequence[tuple[int, _C.Report]]:
            with suppress(Error):  # The next step raises it.
                return self.untaken(may_wait or is_own)
            return ()

        return monitor.driver.before_save(step, update, is_certain, search, reports)

    def _search(self, monitor: Monitor, is_certain: bool) -> _C.Damage | None:
        """The verifier observes only the thread that trains, which another one must not pause."""
        try:
            with self._unverified() if threading.get_ident() == self._thread else nullcontext():
                return self.values.search(monitor, seeks_copies=is_certain)
        except Exception as error:  # A lack of memory, say, must not cost the checkpoint.
            if is_interrupt(error):
                raise
            if not self._has_warned:
                self._has_warned = True
                say("model-not-searched", error=error_line(error))
            return None
