# SPDX-License-Identifier: MIT
"""Warns that the ceiling for outliers may keep a model from learning very rare samples."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from byzccl._health.findings import Notice
from byzccl._watch.rule_traits import tolerated
from byzccl._watch.sights import Reported


class CeilingNotice:
    """Warns once, when more ranks have exceeded the ceiling than can be faulty."""

    def __init__(self) -> None:
        self._ranks: set[int] = set()
        self._has_warned = False

    def observe(
        self, step: int, reports: Sequence[Reported], names: Callable[[Iterable[int]], str]
    ) -> Iterator[Notice]:
        """Takes one step, and yields the warning if it is due. `names` describes ranks."""
        self._ranks.update(*(report.above_ceiling for report in reports))
        last = reports[-1]
        if self._has_warned or len(self._ranks) <= max(1, tolerated(last.rule, last.n)):
            return
        self._has_warned = True
        case = "enforced" if last.enforced else "observed"
        yield Notice("above-ceiling", step, {"who": names(self._ranks), "case": case})
