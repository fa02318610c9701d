# SPDX-License-Identifier: MIT
"""Reports the optimizers' updates to the thread that trains, or says why there are none."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable

from torch.optim import Optimizer

from byzccl._monitor.optimizers import Listener, listen
from byzccl._torch.autograd import is_in_backward, works_for
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.progress import (
    around_backward,
    count_communication,
    has_built_optimizer,
    is_inner_step,
)
from byzccl._torch.tensors import is_capturing

_FEW, _MANY = 16, 1024
"""The passes or calls before a warning. A job that has an optimizer may accumulate many passes."""

_USE_MANUAL_STEPS = "use byzccl.verify(manual_steps=True), and call its step() after each update"


class Updates(Listener):
    """Follows the thread that makes it, until close()."""

    def __init__(
        self,
        note: Callable[[Optimizer], None],
        update: Callable[[Optimizer, bool], None],
        warn: Callable[[str], None],
        follows_passes: bool,
    ) -> None:
        """`note` gets every optimizer that steps, and `warn` a cause for which no step ends.

        `update` is called where a step can end: after the outermost step(), or, with True, after a
        backward pass in which optimizers have stepped. One optimizer then stands for all of those.
        """
        self._note, self._update, self._warn = note, update, warn
        self._process, self._thread = os.getpid(), threading.get_ident()
        self._follows_passes, self._has_updates = follows_passes, False
        self._passes = self._calls_elsewhere = 0
        self._collectives: int | None = None
        """Their count before the first backward pass."""
        self._pending: dict[int, Optimizer] = {}
        self._first_of_pass = weakref.WeakKeyDictionary[Optimizer, weakref.ref[Optimizer]]()
        self._unwrap = around_backward(self._around_pass) if follows_passes else None
        self._is_open = True
        listen(self, breaks_graphs=True)

    def cause(self) -> str:
        """Says why no update was seen, and what helps. It is empty if there was one."""
        if self._has_updates or self._pending:
            return ""
        if self._calls_elsewhere:
            return "the optimizer steps in another thread: call byzccl.verify() in that one"
        if self._passes:
            passes = "a backward pass" if self._passes == 1 else f"{self._passes} backward passes"
            return f"no step of a torch.optim.Optimizer has followed {passes}: {_USE_MANUAL_STEPS}"
        return (
            "this process has run no step of an optimizer and no backward(): call "
            "byzccl.verify() in each process that trains"
        )

    def has_communicated(self) -> bool:
        """Returns whether a collective has begun in the first backward pass or after it."""
        return self._collectives not in (None, count_communication())

    def close(self) -> None:
        self._is_open = False
        self._ignore_passes()

    def _ignore_passes(self) -> None:
        if self._unwrap is not None:
            self._unwrap()
            self._unwrap = None

    def after_call(self, optimizer: Optimizer) -> None:
        if not self._is_open:
            return
        if not works_for(self._thread):
            self._calls_elsewhere += 1
            if self._calls_elsewhere == _FEW and self.cause():
                self._warn(self.cause())
            return
        self._note(optimizer)
        if is_capturing():
            if self._follows_passes:
                self._warn("a CUDA graph has captured the optimizer's step")
        elif is_in_backward():
            if self._follows_passes:
                self._pending[id(optimizer)] = optimizer
                self._unwrap = self._unwrap or around_backward(self._around_pass)
        elif not is_inner_step():
            if not self._pending and not self._first_of_pass:
                self._ignore_passes()
            self._has_updates = True
            self._update(optimizer, False)

    @outside_compiler
    def _around_pass(self, has_ended: bool) -> None:
        """A pass that began before it was followed is reported before the next one."""
        is_own = (os.getpid(), threading.get_ident()) == (self._process, self._thread)
        if not is_own or is_in_backward() or is_capturing():
            return
        if self._collectives is None:
            self._collectives = count_communication()
        if self._pending:
            stepped, self._pending, self._has_updates = [*self._pending.values()], {}, True
            # A pass may leave out parameters, so any optimizer links it to the earlier ones.
            earlier = (ref() for each in stepped if (ref := self._first_of_pass.get(each)))
            first = next((each for each in earlier if each is not None), stepped[0])
            self._first_of_pass.update(dict.fromkeys(stepped, weakref.ref(first)))
            self._update(first, True)
        elif has_ended and not self._has_updates:
            self._passes += 1
            if self._passes == _MANY or (self._passes == _FEW and not has_built_optimizer()):
                self._warn(self.cause())
