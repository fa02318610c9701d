# SPDX-License-Identifier: MIT
"""The source that identifies the ranks with bad gradients (csrc/health/suspects/outliers.hpp)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from byzccl import _C
from byzccl._monitor.findings import Entry, Finding
from byzccl._monitor.job import Job, Suspects
from byzccl._monitor.monitor import Monitor, Source, Step
from byzccl._monitor.watch.suspicion import Limits

_PATIENCE = _C.Outliers.PATIENCE


class Outliers(Source):
    """Its core reads the attributes, and gives its findings straight to the monitor's core."""

    name = "outliers"
    is_of_subgroup = True

    def __init__(self, job: Job, limits: Limits, policy: str, on_exceed: str) -> None:
        """byzccl.watch() describes the options."""
        self.limits, self.policy, self.on_exceed = limits, policy, on_exceed
        self.voters = job.voters
        self.exclusions = job.exclusions
        self._owner = job.owner
        store = _C.TimedStore(job.voters.store, _C.Outliers.STORE_LIMIT_MS)
        has_recipe = getattr(job.owner(), "against", None) is not None
        self.core = _C.Outliers(self, store, has_recipe, _PATIENCE)

    def set_options(self, limits: Limits, policy: str, on_exceed: str) -> None:
        self.core.set_options(limits, policy, on_exceed)
        self.limits, self.policy, self.on_exceed = limits, policy, on_exceed

    def after_step(self, monitor: Monitor, step: Step) -> Iterable[Finding]:
        self.core.after_step(monitor.core, step)
        return ()

    def unconfirmed(self, monitor: Monitor) -> Suspects:
        return set(self.core.unconfirmed(monitor.core).items())

    def metrics(self) -> Mapping[str, float]:
        return self.core.metrics()

    def log_header(self) -> Mapping[str, Any]:
        if not self.core.rule and hasattr(owner := self._owner(), "enforce"):
            return self.core.log_header(owner.rule, owner.enforce)
        return self.core.log_header("", True)

    def repeat_entries(self, since: int) -> Iterable[Entry]:
        return self.core.repeat_entries(since)
