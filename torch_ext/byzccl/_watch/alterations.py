# SPDX-License-Identifier: MIT
"""Tells the user when guarded_mean or clipped_mean has made a gradient differ from the mean."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from byzccl._health.findings import Notice
from byzccl._watch.rule_traits import alters_only_outliers, scales_toward_zero
from byzccl._watch.sights import Reported, Sights
from byzccl._watch.suspicion import may_be_scaled

_FEWEST_STEPS = 5
"""A rate of altered steps means nothing below this count."""

_SETTLING_STEPS = 100
"""A budget that widens alters the first rare samples, before several ranks have shown them."""

_BEYOND_DATA = 1e6
"""Such a budget warns of a single outlier only from 1,000 times the usual distance on."""


class Alterations:
    """Gives one message each for the first altered gradient, frequent ones and a wider limit."""

    def __init__(self, n: int) -> None:
        self._usual_rate = 0.01 if n < 8 else 0.001
        """Healthy ranks of most models are altered in fewer than this share of the steps."""
        self._first_level = logging.NOTSET
        """The highest level at which a single altered gradient has been logged."""
        self._has_told_rate = self._has_told_widening = False
        self._not_finite_level = logging.NOTSET
        self._steps = self._altered_steps = self._expected_steps = 0
        self._ranks: set[int] = set()
        self._buckets: Counter[str] = Counter()

    def observe(
        self,
        step: int,
        sights: Sights,
        reports: Sequence[Reported],
        name_buckets: Callable[[], Sequence[str]],
        suspects: Collection[int],
        names: Callable[[Iterable[int]], str],
    ) -> Iterator[Notice]:
        """Takes one step, and yields the messages that are due.

        Suspects are left out, because they have their own warning. `name_buckets` names the
        buckets of all `reports`, and `names` describes ranks.
        """
        self._steps += 1
        rule, widening = reports[0].rule, max(report.widening for report in reports)
        if widening > 1 and not self._has_told_widening:
            self._has_told_widening = True
            yield Notice("limit-widened", step, {"rule": rule, "factor": math.sqrt(widening)})
        flagged = [rank for rank, sight in sights.unusual.items() if sight.flagged]
        if not flagged or not reports[0].enforced or not alters_only_outliers(rule):
            return
        if widening:  # A GradScaler makes healthy ranks overflow, so these do not count below.
            broken = [rank for rank in flagged if not sights[rank].finite and rank not in suspects]
            level = logging.INFO if may_be_scaled(reports) else logging.WARNING
            if broken and level > self._not_finite_level:
                self._not_finite_level = level
                who = names(broken)
                yield Notice("non-finite-gradient", step, {"rule": rule, "who": who}, level=level)
            flagged = [rank for rank in flagged if rank not in broken]
            if not flagged:
                return
        is_large = any(_BEYOND_DATA < sights[rank].ratio < math.inf for rank in flagged)
        may_be_data = widening > 0 and not is_large
        level = logging.INFO if may_be_data else logging.WARNING
        is_first, self._first_level = level > self._first_level, max(level, self._first_level)
        ranks = {rank for rank in flagged if rank not in suspects}
        if not ranks:
            return
        buckets = name_buckets()
        flags: list[Sequence[int]] = []
        for report in reports:
            flags += [bucket.flagged for bucket in report.buckets] or [report.flagged]
        where = [name for name, rows in zip(buckets, flags, strict=True) if ranks & set(rows)]
        self._altered_steps += 1
        self._ranks |= ranks
        self._buckets.update(where)
        if is_first:
            done = "excluded" if rule.startswith("guarded") else "clipped"
            place = f" in {where[0]}" if len(buckets) > 1 else ""
            case = "uncentered" if scales_toward_zero(rule) else "centered"
            values = {"rule": rule, "done": done, "who": names(ranks), "place": place, "case": case}
            yield Notice("outlier-gradient", step, values, level=level)
        if may_be_data and self._steps <= _SETTLING_STEPS:
            self._expected_steps = min(self._expected_steps + 1, 10 + len(sights))
        usual = max(_FEWEST_STEPS, self._usual_rate * self._steps)
        if may_be_data:  # Heavy tails keep exceeding their own peaks.
            usual = self._expected_steps + _FEWEST_STEPS + 0.01 * self._steps
        if self._has_told_rate or self._altered_steps < usual:
            return
        self._has_told_rate = True
        place = f", most often in {self._buckets.most_common(1)[0][0]}" if len(buckets) > 1 else ""
        values = {"rule": rule, "who": names(self._ranks), "place": place}
        counts = {"altered": self._altered_steps, "steps": self._steps}
        yield Notice("frequent-outliers", step, values | counts)
