# SPDX-License-Identifier: MIT
"""Tells the user when the history filter protects a job less than it usually does."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence

from byzccl._health.findings import Notice
from byzccl._watch.sights import Reported

_WINDOW = 100
"""The filter may stand aside by chance, but not in half of so many steps."""

_FIRST_LIMIT = 16.0
"""The limit of a new filter. Only outliers of more than f ranks raise it above that."""


class FilterNotices:
    """Warns once if the filter keeps standing aside, and logs each tenfold wider limit."""

    def __init__(self) -> None:
        self._stood_aside: deque[bool] = deque(maxlen=_WINDOW)
        self._has_warned = False
        self._next_limit = _FIRST_LIMIT

    def observe(self, step: int, reports: Sequence[Reported]) -> Iterator[Notice]:
        """Takes one step, and yields the messages that are due."""
        limit = max(report.filter_limit for report in reports)
        if not limit:
            return
        if limit > self._next_limit:
            self._next_limit = 100 * limit  # Limits are squared distances.
            yield Notice("filter-widened", step, {"factor": math.sqrt(limit)})
        aside = sum(report.filter_stood_aside for report in reports)
        self._stood_aside.append(aside > 0)
        if not aside or self._has_warned or 2 * sum(self._stood_aside) < _WINDOW:
            return
        self._has_warned = True
        where = f", now for {aside} of {len(reports)} parts of the model" * (len(reports) > 1)
        counts = {"count": sum(self._stood_aside), "steps": len(self._stood_aside)}
        yield Notice("filter-inactive", step, {"where": where, "rule": reports[0].rule} | counts)
