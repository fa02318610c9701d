# SPDX-License-Identifier: MIT
"""Tells a job if its collectives go unverified."""

from __future__ import annotations

import logging
from collections import Counter

from byzccl._health.record import Health
from byzccl._verify.verified import Verified

_logger = logging.getLogger("byzccl")

_CHECKS = 3
"""So many checks in a row without a verified collective cause the warning."""
_IN_PART = ("only its results were compared", "may have overflowed")
"""These end the reasons of calls that were verified in part."""


class CollectiveCoverage:
    def __init__(self) -> None:
        self._verified, self._unverified = 0, Counter[str]()
        self._checks, self._has_warned = 0, False

    def after_check(self, step: int, counts: Verified, health: Health) -> None:
        verified, unverified = (
            sum(counts.collectives.values()),
            Counter(counts.unverified_collectives),
        )
        new = unverified - self._unverified
        has_verified = verified > self._verified or any(name.endswith(_IN_PART) for name in new)
        self._verified, self._unverified = verified, unverified
        self._checks = self._checks + 1 if new and not has_verified else 0
        if self._checks < _CHECKS or self._has_warned:
            return
        self._has_warned = True
        reason, _ = new.most_common(1)[0]
        said = (
            f"no collective was verified in the last {_CHECKS} checks ({reason}), so a clean step "
            "says nothing about this job's links. `byzccl doctor --selftest` tests them"
        )
        if health.ranks.speaks():
            _logger.warning("step %d: %s", step, said)
        health.write("verified", step=step, said=said)
