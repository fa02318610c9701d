# SPDX-License-Identifier: MIT
"""Finds the step at which an unchanged script has resumed, from the count of its optimizer."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from weakref import WeakKeyDictionary

import torch
from torch.optim import Optimizer

from byzccl import _C
from byzccl.errors import Error

_KEYS = "resumed/1", "resumed/2"
"""The count is read twice, because torch.distributed.checkpoint takes a step before it loads."""
_REMOVED_AT = 4
"""The store may outlive this run, so the keys are removed after this many steps."""


def _steps_of(optimizer: Optimizer) -> int:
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


def _first_of(optimizer: Optimizer) -> int:
    return id(next((each for group in optimizer.param_groups for each in group["params"]), None))


class Resumption:
    def __init__(self) -> None:
        self._calls, self._has_keys = 0, False
        self._seen = WeakKeyDictionary[Optimizer, int]()
        """How often each optimizer has stepped in this process."""

    def note(self, optimizer: Optimizer) -> None:
        if self._calls < len(_KEYS):
            self._seen[optimizer] = self._seen.get(optimizer, 0) + 1

    def _loaded_steps(self, counter: Optimizer) -> int:
        """A wrapper keeps its count in an inner optimizer, which has some of its parameters."""
        own = {id(each) for group in counter.param_groups for each in group["params"]}
        counts = {x: _steps_of(x) for x in self._seen if x is counter or _first_of(x) in own}
        return max((count for x, count in counts.items() if count > self._seen[x]), default=0)

    def after_step(self, optimizer: Optimizer, store: _C.TimedStore | None) -> int:
        """Returns the job's steps so far, as the first rank that asks has counted them, or 0."""
        self._calls += 1
        is_early = self._calls <= len(_KEYS)
        steps = self._loaded_steps(optimizer) if is_early else 0
        if store is not None and is_early:
            self._has_keys = True
            with suppress(Error):
                return int(store.put_first(_KEYS[self._calls - 1], str(steps)))
        if self._calls == _REMOVED_AT:
            self.end(store)
        return steps

    def end(self, store: _C.TimedStore | None) -> None:
        if store is not None and self._has_keys:
            self._has_keys = False
            with suppress(Error):
                store.remove(list(_KEYS))
