# SPDX-License-Identifier: MIT
"""Notices the rollback of a program that does not load byzccl's state.

A program may load other weights only to evaluate them, but it loads its optimizer to train on.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable

from torch.optim import Optimizer


class OptimizerLoads:
    def __init__(self, method: Callable[[], None]) -> None:
        """Calls a bound method, held weakly, after each load."""
        self._method = weakref.WeakMethod(method)
        self._hooked = weakref.WeakSet[Optimizer]()

    def follow(self, optimizers: Iterable[Optimizer]) -> None:
        for each in optimizers:
            if each not in self._hooked:
                self._hooked.add(each)
                each.register_load_state_dict_post_hook(self._after_load)

    def _after_load(self, optimizer: Optimizer) -> None:
        if (method := self._method()) is not None:
            method()
