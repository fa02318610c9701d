# SPDX-License-Identifier: MIT
"""Tells a job if its collectives go unverified."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from byzccl._health.findings import NotCovered, Notice
from byzccl._verify.verified import Verified

_CHECKS = 3
"""So many checks in a row without a verified collective cause the warning."""
_IN_PART = ("only its results were compared", "may have overflowed")
"""These end the reasons of calls that were verified in part."""


class CollectiveCoverage:
    def __init__(self) -> None:
        self._verified, self._unverified = 0, Counter[str]()
        self._checks = 0

    def after_check(self, step: int, counts: Verified) -> Iterator[NotCovered]:
        verified, unverified = (
            sum(counts.collectives.values()),
            Counter(counts.unverified_collectives),
        )
        new = unverified - self._unverified
        has_verified = verified > self._verified or any(name.endswith(_IN_PART) for name in new)
        self._verified, self._unverified = verified, unverified
        self._checks = self._checks + 1 if new and not has_verified else 0
        if self._checks == _CHECKS:
            values = {"checks": _CHECKS, "reason": new.most_common(1)[0][0]}
            yield NotCovered("collectives", Notice("collectives-not-covered", step, values))
