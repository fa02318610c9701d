# SPDX-License-Identifier: MIT
"""The source of findings on a model's own reductions (csrc/health/suspects/wrong_sums.hpp)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from byzccl import _C
from byzccl._monitor.findings import Finding, WrongCollective
from byzccl._monitor.monitor import Monitor, Source, Step
from byzccl._monitor.sources.kept_sums import tell_observers


class WrongSums(Source):
    name = "sums"

    def __init__(self) -> None:
        self._core = _C.WrongSums()

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        for finding in self._core.after_step(monitor.core, step):
            yield tell_observers(finding) if isinstance(finding, WrongCollective) else finding

    def metrics(self) -> Mapping[str, float]:
        return self._core.metrics()

    def counters(self) -> Mapping[str, int]:
        return self._core.counters()

    def resume(self, counters: Mapping[str, int]) -> None:
        self._core.resume(dict(counters))
