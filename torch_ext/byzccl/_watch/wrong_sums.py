# SPDX-License-Identifier: MIT
"""The source of findings on a model's own reductions, whose results the core has checked."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping

from byzccl import _C
from byzccl._health.findings import Finding, Notice, WrongCollective
from byzccl._health.kept_sums import tell_observers
from byzccl._health.monitor import Monitor, Source, Step

_WINDOW = 20
"""A job is not learning if more than half of this many steps are discarded."""
_REMINDER = 100
"""It is told again after this many steps."""


class WrongSums(Source):
    name = "sums"

    def __init__(self) -> None:
        self._totals = {"wrong_sums": 0, "discarded_sums": 0}
        self._wrong_steps = 0
        """A checkpoint does not keep this count, because a restart may have replaced the link."""
        self._recent: deque[bool] = deque(maxlen=_WINDOW)
        self._until_reminder = 0

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        reports = step.reports
        wrong = [each for each in reports if each.check.wrong]
        discarded = sum(each.check.discarded for each in reports)
        self._totals["wrong_sums"] += len(wrong)
        self._totals["discarded_sums"] += discarded
        if wrong:  # One that was kept has the gravest consequences.
            worst = min(wrong, key=lambda each: each.check.discarded)
            yield tell_observers(self._wrong(monitor, step.number, worst))
        elif discarded:
            fields = {"metrics": monitor.core.metrics()}
            yield Notice("non-finite-discarded", step.number, self._totals, fields)
        self._recent.append(discarded > 0)
        self._until_reminder -= 1
        if discarded and self._until_reminder <= 0 and 2 * sum(self._recent) > _WINDOW:
            self._until_reminder = _REMINDER
            values = {"discarded": sum(self._recent), "steps": len(self._recent)}
            yield Notice("not-learning", step.number, values)

    def _wrong(self, monitor: Monitor, step: int, report: _C.Report) -> WrongCollective:
        self._wrong_steps += 1
        check, ranks, recurs = report.check, monitor.ranks, self._wrong_steps > 1
        # The core numbers the ranks of its communicator, and messages number those of the job.
        differing = [rank for rank in check.differing_ranks if rank < len(ranks.job_ranks)]
        evidence = check.reason
        if differing:
            evidence = f"{ranks.name(differing)} got a different result than the other ranks"
        case = "small" if report.enforced else "observed"
        notice = Notice(
            "sum-discarded" if check.discarded else "wrong-sum-kept",
            step,
            {"reason": evidence, "case": case, **self._totals},
            {
                "finding": check.finding,
                "elements": report.d,
                "recurs": recurs,
                "metrics": monitor.core.metrics(),
            },
            key=recurs,
        )
        return WrongCollective(
            step,
            "byzccl.all_reduce",
            f"the reduction of the gradients was wrong: {evidence}",
            notice,
            [ranks.job_ranks[rank] for rank in differing],
            is_contained=check.discarded,
            stops=recurs,
        )

    def metrics(self) -> Mapping[str, float]:
        return self._totals | {"wrong_collectives": self._wrong_steps}

    def counters(self) -> Mapping[str, int]:
        return self._totals

    def resume(self, counters: Mapping[str, int]) -> None:
        self._totals = {name: counters.get(name, 0) for name in self._totals}
