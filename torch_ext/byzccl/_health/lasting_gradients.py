# SPDX-License-Identifier: MIT
"""The source that names the parameters whose gradients stay non-finite."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from byzccl import _C
from byzccl._health.findings import Finding, Notice
from byzccl._health.interrupts import tolerating_errors
from byzccl._health.monitor import Monitor, Source, Step
from byzccl.errors import Error

_DELAY = 2
"""The other ranks give the lowest one so many steps to warn for all of them."""
_MOST_NAMES = 3


def _listed(names: list[str]) -> str:
    text = ", ".join(names[:_MOST_NAMES]) or "a parameter"
    rest = len(names) - _MOST_NAMES
    return f"{text} and {rest} more" if rest > 0 else text


class LastingGradients(Source):
    """A rank knows only its own shards and experts, so the first to claim a name warns of it."""

    name = "lasting gradients"

    def __init__(self, enforces: bool) -> None:
        self.cores: list[_C.NonFiniteGradients] = []
        """There is one for each set of ranks with which this one reduces gradients."""
        self.ids: set[int] = set()
        """Those of the parameters that were found so far."""
        self._enforces = enforces
        self._new: set[int] = set()
        self._case = ""
        self._waited = 0

    def are_sought(self) -> bool:
        """Returns whether the last step has looked for them, as it does after a failure."""
        return any(core.is_on for core in self.cores)

    def after_update(self, was_applied: bool) -> None:
        for core in self.cores:
            if found := set(map(id, core.end_update(was_applied))):
                self.ids |= found
                self._new |= found
                self._case = "isolated" if core.isolates else "rule"

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        if not self._new:
            return
        self._waited += 1
        if not monitor.ranks.speaks() and self._waited <= _DELAY:
            return
        new, self._new = self._new, set()
        self._waited = 0
        names = []
        with tolerating_errors():  # The program may have dropped the model.
            parameters = {} if monitor.model is None else monitor.model().parameters
            names = [name for name, each in parameters.items() if id(each) in new]
        first = own = str(monitor.ranks.own)
        if monitor.store is not None:
            with suppress(Error):
                first = monitor.store.put_first(f"lasting/{_listed(names[:1])}", own)
        if monitor.ranks.speaks() or first == own:
            case = self._case if self._enforces else "observed"
            values = {"parameters": _listed(names), "case": case}
            yield Notice("lasting-non-finite", step.number, values, is_local=True)
