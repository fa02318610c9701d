# SPDX-License-Identifier: MIT
"""Tells the user when guarded_mean or clipped_mean has made a gradient differ from the mean."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence

from byzccl._watch.rule_traits import alters_only_outliers, scales_toward_zero
from byzccl._watch.suspicion import Reported, Sight

_FEWEST_STEPS = 5
"""A rate of altered steps means nothing below this count."""


class Alterations:
    """Gives one message for the first altered gradient, and one if alterations are frequent."""

    def __init__(self, n: int) -> None:
        self._usual_rate = 0.01 if n < 8 else 0.001
        """Healthy ranks of most models are altered in fewer than this share of the steps."""
        self._has_told_first = self._has_told_rate = False
        self._steps = self._altered_steps = 0
        self._ranks: set[int] = set()
        self._buckets: Counter[str] = Counter()

    def observe(
        self,
        sights: Sequence[Sight],
        reports: Sequence[Reported],
        buckets: Sequence[str],
        suspects: Collection[int],
        names: Callable[[Iterable[int]], str],
    ) -> str:
        """Takes one step, and returns the message that is due, or "".

        Suspects are left out, because they have their own warning. `buckets` names the buckets of
        all `reports`, and `names` describes ranks.
        """
        self._steps += 1
        rule = reports[0].rule
        flagged = [rank for rank, sight in enumerate(sights) if sight.flagged]
        if not flagged or not reports[0].enforced or not alters_only_outliers(rule):
            return ""
        is_first, self._has_told_first = not self._has_told_first, True
        ranks = {rank for rank in flagged if rank not in suspects}
        if not ranks:
            return ""
        flags: list[Sequence[int]] = []
        for report in reports:
            flags += [bucket.flagged for bucket in report.buckets] or [report.flagged]
        where = [name for name, rows in zip(buckets, flags, strict=True) if ranks & set(rows)]
        self._altered_steps += 1
        self._ranks |= ranks
        self._buckets.update(where)
        if is_first:
            done = "left out" if rule.startswith("guarded") else "limited"
            place = f" in {where[0]}" if len(buckets) > 1 else ""
            return (
                f"{rule} has {done} the gradient of {names(ranks)}{place} as an outlier; "
                f"robust.altered counts such steps from now on{_caution(rule)}"
            )
        is_frequent = self._altered_steps >= max(_FEWEST_STEPS, self._usual_rate * self._steps)
        if self._has_told_rate or not is_frequent:
            return ""
        self._has_told_rate = True
        place = f", most often in {self._buckets.most_common(1)[0][0]}" if len(buckets) > 1 else ""
        return (
            f"{rule} has altered {self._altered_steps} of {self._steps} steps{place}, for outliers "
            f"of {names(self._ranks)}. If these ranks are healthy, set robust.weights to each "
            "rank's number of tokens, use larger batches, or raise the rule's threshold"
        )


def _caution(rule: str) -> str:
    if not scales_toward_zero(rule):
        return ""
    return (
        ". If you accumulate gradients without no_sync(), give the rule centered=1: it otherwise "
        "shrinks the earlier passes too"
    )
