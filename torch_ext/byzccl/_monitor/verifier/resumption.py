# SPDX-License-Identifier: MIT
"""Finds the step at which an unchanged script has resumed, from the count of its optimizer."""

from __future__ import annotations

from contextlib import suppress
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from byzccl import _C
from byzccl._torch.optim import steps_of
from byzccl.errors import Error

_KEYS = "resumed/1", "resumed/2"
"""The count is read twice, because torch.distributed.checkpoint takes a step before it loads."""


def _first_of(optimizer: Optimizer) -> int:
    return id(next((each for group in optimizer.param_groups for each in group["params"]), None))


class Resumption:
    def __init__(self) -> None:
        self._calls = 0
        self._seen = WeakKeyDictionary[Optimizer, int]()
        """How often each optimizer has stepped in this process."""

    def note(self, optimizer: Optimizer) -> None:
        if self._calls < len(_KEYS):
            self._seen[optimizer] = self._seen.get(optimizer, 0) + 1

    def _loaded_steps(self, counter: Optimizer) -> int:
        """A wrapper keeps its count in an inner optimizer, which has some of its parameters."""
        own = {id(each) for group in counter.param_groups for each in group["params"]}
        counts = {x: steps_of(x) for x in self._seen if x is counter or _first_of(x) in own}
        return max((count for x, count in counts.items() if count > self._seen[x]), default=0)

    def after_step(self, optimizer: Optimizer, store: _C.TimedStore | None) -> int:
        """Returns the job's steps so far, as the first rank that asks has counted them, or 0."""
        self._calls += 1
        is_early = self._calls <= len(_KEYS)
        steps = self._loaded_steps(optimizer) if is_early else 0
        if store is not None and is_early:
            with suppress(Error):
                return int(store.put_first(_KEYS[self._calls - 1], str(steps)))
        return steps
