# SPDX-License-Identifier: MIT
"""Tells a job if its collectives go unverified."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from byzccl import _C
from byzccl._health.findings import NotCovered, Notice
from byzccl._verify.verified import Verified

ROUNDED_SUMS = "16-bit sums that are smaller than their limit for rounding"
_CHECKS = 3
"""So many checks in a row without a verified collective cause the warning."""


class CollectiveCoverage:
    def __init__(self) -> None:
        self._totals = Counter[str](), Counter[str](), Counter[str]()
        self._checks = 0

    def after_check(self, step: int, core: _C.Verifier) -> Iterator[NotCovered]:
        counts, before = Verified(**core.operators()), self._totals
        self._totals = (
            Counter(counts.collectives),
            Counter(counts.unverified_collectives),
            Counter(in_part=core.collectives_in_part(), not_finite=core.collectives_not_finite()),
        )
        verified, unverified, excused = (a - b for a, b in zip(self._totals, before, strict=True))
        if any(key.endswith(_C.WITHIN_ROUNDING) for key in unverified):
            yield NotCovered(ROUNDED_SUMS)
        has_gaps = unverified.total() > excused.total()
        names = {key.partition(":")[0] for key in unverified}
        if not any(before):  # The first check also sees the calls that set a job up.
            names -= verified.keys()
        yield from (NotCovered(f"some calls of {name}") for name in sorted(names) if has_gaps)
        if verified or excused["in_part"] or not unverified:
            self._checks = 0
        elif has_gaps:  # A GradScaler's overflows say nothing either way.
            self._checks += 1
            if self._checks == _CHECKS:
                values = {"checks": _CHECKS, "reason": unverified.most_common(1)[0][0]}
                yield NotCovered(notice=Notice("collectives-not-covered", step, values))
