# SPDX-License-Identifier: MIT
"""The source that warns of more than f huge gradients (csrc/health/suspects/)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from byzccl import _C
from byzccl._monitor.findings import Finding
from byzccl._monitor.monitor import Monitor, Source, Step


class CeilingBreaches(Source):
    name = "ceiling"
    is_of_subgroup = True

    def __init__(self) -> None:
        self._core = _C.CeilingBreaches()

    def resume(self, counters: Mapping[str, int]) -> None:
        self._core.resume()

    def after_step(self, monitor: Monitor, step: Step) -> Iterable[Finding]:
        return self._core.after_step(step)
