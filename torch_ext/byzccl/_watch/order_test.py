# SPDX-License-Identifier: MIT
"""Puts the findings of the core's order test (byzccl/order_test.hpp) into words."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from byzccl import _C
from byzccl._watch.sights import Reported

_FINDINGS = (  # in the order of OrderTest::Statistic
    "keeps sending a larger gradient than the others",
    "keeps sending a smaller gradient than the others",
    "keeps sending a gradient that points away from the others'",
    "keeps sending a gradient that is farther out than the others'",
    "keeps sending a larger gradient than the others in {}",
    "keeps sending a smaller gradient than the others in {}",
    "keeps being an outlier in {}",
)


class OrderTest:
    """Finds ranks whose gradients differ by little, but in the same way in most steps."""

    def __init__(self, n: int, threshold: float, momentum: float) -> None:
        self._core = _C.OrderTest(n, threshold)
        # The test needs independent steps, and momentum carries a batch into the following ones.
        self._stride = round(2 / (1 - momentum)) if momentum else 1
        self._next_step = 0

    def observe(
        self, step: int, reports: Sequence[Reported], name_buckets: Callable[[], Sequence[str]]
    ) -> dict[int, str]:
        """Takes one step. Returns the rest of a sentence about each rank that stands out by now.

        `name_buckets` names the buckets of all `reports`.
        """
        if step >= self._next_step:
            self._next_step = step + self._stride
            self._core.observe([report for report in reports if isinstance(report, _C.Report)])
        findings = self._core.findings()
        buckets = name_buckets() if findings else ()
        return {
            rank: _FINDINGS[kind].format(buckets[at] if 0 <= at < len(buckets) else "one bucket")
            for rank, kind, at in findings
        }

    def forget(self, rank: int) -> None:
        self._core.forget(rank)
