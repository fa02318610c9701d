# SPDX-License-Identifier: MIT
"""The monitor's sources for experts: the reports of their selections, and their replicas."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import groupby
from typing import Any

from byzccl import _C
from byzccl._collectives.communicator import Communicator
from byzccl._monitor.findings import Finding, Notice, Passed, WrongCollective
from byzccl._monitor.model import WeakModel
from byzccl._monitor.monitor import Inspection, Monitor, Step
from byzccl._monitor.sources.kept_sums import tell_observers
from byzccl._monitor.sources.replica_comparison import Held
from byzccl._monitor.sources.replica_guard import ReplicaGuard
from byzccl._monitor.watch.rule_traits import alters_only_outliers
from byzccl.fsdp._experts import ExpertSelections

_BEYOND_DATA = 1e4
"""Routing or a rare sample may explain an outlier of up to 100 times the usual distance."""
_USUAL_STEPS, _USUAL_RATE = 15, 0.01
"""Those are warned of only once they have altered more steps than this number plus this share."""


@dataclass
class _Seen:
    """What the reports of one group of replicas have shown."""

    altered_gradients: int = 0
    wrong_sums: int = 0
    discarded_sums: int = 0
    wrong_collectives: int = 0
    """The number of steps with a wrong sum."""
    outlier: dict[str, Any] | None = None
    """The values of the last warning of an outlier."""
    wrong: dict[str, Any] | None = None
    """It describes the first wrong sum that was kept, or else the last one that was discarded."""


class ExpertReports(Inspection):
    """Only an expert's replicas have its reports, so the first of them logs what they show.

    All ranks must act alike, so a wrong sum gives its verdict only in the next check.
    """

    def __init__(self, experts: ExpertSelections) -> None:
        self.name = f"sums of {experts.name}"
        # The selections themselves would keep their Robust alive.
        self._watched, self._ranks = experts.watched, experts.ranks
        self._parts = experts.communicator._options.parts
        self._own = _Seen()
        self._judged: dict[int, _Seen] = {}
        """What the last check has said of each group, by its lowest rank."""
        self._notices: list[Notice] = []
        self._next = self._altered_steps = 0
        self._watched.watch(True)

    def metrics(self) -> dict[str, float]:
        groups = (self._judged | {min(self._ranks): self._own}).values()
        names = "altered_gradients", "wrong_sums", "discarded_sums", "wrong_collectives"
        return {name: sum(getattr(each, name) for each in groups) for name in names}

    def resume(self) -> None:
        self._own, self._judged, self._next = _Seen(), {}, self._watched.counts().passes
        self._altered_steps = 0

    def after_step(self, monitor: Monitor, step: Step) -> Sequence[Finding]:
        self._read(monitor, step.number, all=False)
        notices, self._notices = self._notices, []
        return notices if monitor.ranks.own == min(self._ranks) else ()

    def _read(self, monitor: Monitor, step: int, all: bool) -> None:
        for number, group in groupby(self._watched.steps(self._next, all), lambda x: x.step):
            self._next, reductions = number + 1, list(group)
            self._note_outliers(monitor, step, reductions)
            self._note_sums(monitor, step, [each.report for each in reductions])

    def _note_outliers(self, monitor: Monitor, step: int, found: list[_C.StepReport]) -> None:
        found = [x for x in found if x.report.flagged and len(x.report.reach) == x.report.n]
        if not found:
            return
        reports = [each.report for each in found]
        rows = {row for report in reports for row in report.flagged}
        self._own.altered_gradients += len(rows)
        self._altered_steps += 1
        is_large = not _C.may_be_scaled(reports) and any(
            max(x.reach) > _BEYOND_DATA * x.typical_step_reach > 0 or max(x.reach) == float("inf")
            for x in reports
        )
        is_frequent = self._altered_steps > _USUAL_STEPS + _USUAL_RATE * self._next
        ranks = [rank for k, rank in enumerate(self._ranks) if k // self._parts in rows]
        values = {
            "who": monitor.ranks.name(ranks),
            "place": "".join(found[0].bucket_names[:1]) or "the model",
            "steps": self._altered_steps,
            "case": "enforced" if reports[0].enforced else "observed",
        }
        level = logging.INFO
        if is_large or (is_frequent and alters_only_outliers(reports[0].rule)):
            level, self._own.outlier = logging.WARNING, values
        notice = Notice("expert-outlier", step, values, key=level, level=level, is_local=True)
        self._notices.append(notice)

    def _note_sums(self, monitor: Monitor, step: int, reports: list[_C.Report]) -> None:
        own, failed = self._own, [x for x in reports if x.check.wrong or x.check.discarded]
        if not failed:
            return
        own.wrong_sums += sum(each.check.wrong for each in failed)
        own.discarded_sums += sum(each.check.discarded for each in failed)
        worst = min(failed, key=lambda each: (each.check.discarded, not each.check.wrong))
        check = worst.check
        differing = [self._ranks[k] for k in check.differing_ranks if k < len(self._ranks)]
        reason = check.reason if check.wrong else "too many gradients were not finite"
        if differing:
            reason = f"{monitor.ranks.name(differing)} got a different result than the others"
        reason = f"among the experts' replicas on {monitor.ranks.name(self._ranks)}, {reason}"
        values = {"reason": reason, "case": "discarded" if check.discarded else "kept"}
        blamed = [monitor.ranks.job_ranks[k] for k in differing]
        self._notices.append(
            Notice("expert-sum", step, values, key=values["case"], is_local=True, job_ranks=blamed)
        )
        if not check.wrong:
            return
        own.wrong_collectives += 1
        if own.wrong is None or own.wrong["discarded"]:
            own.wrong = {
                "step": step,
                "reason": reason,
                "discarded": check.discarded,
                "case": "small" if worst.enforced else "observed",
                "job_ranks": [monitor.ranks.job_ranks[rank] for rank in differing],
                "fields": {"finding": check.finding, "elements": worst.d},
            }
        tell_observers(_finding(monitor, own, own.wrong))

    def report(self, monitor: Monitor, step: int) -> Any:
        self._read(monitor, max(0, step - 1), all=True)
        is_news = monitor.ranks.own == min(self._ranks) and self._own != _Seen()
        return asdict(self._own) if is_news else None

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        return [[rank, seen] for rank, seen in reports.items() if seen]

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        for first, fields in merged:
            before = self._judged.get(first, _Seen())
            seen = self._judged[first] = _Seen(**fields)
            # Launchers often show only the output of the lowest rank.
            if seen.outlier and seen.outlier != before.outlier and first != monitor.ranks.lowest():
                yield Notice("expert-outlier", step, seen.outlier, key=(self.name, first))
            if seen.wrong and seen.wrong_sums > before.wrong_sums:
                yield _finding(monitor, seen, seen.wrong)
        if all(each.wrong is None or each.wrong["discarded"] for each in self._judged.values()):
            yield Passed(step)


def _finding(monitor: Monitor, seen: _Seen, wrong: Mapping[str, Any]) -> WrongCollective:
    step, recurs = wrong["step"], seen.wrong_collectives > 1
    code = "sum-discarded" if wrong["discarded"] else "wrong-sum-kept"
    fields = {**wrong["fields"], "recurs": recurs, "metrics": monitor.reporter.metrics()}
    notice = Notice(code, step, {**wrong, "wrong_sums": seen.wrong_sums}, fields, key=recurs)
    reason = f"the reduction of the gradients was wrong: {wrong['reason']}"
    return WrongCollective(
        step, "byzccl.all_reduce", reason, notice, wrong["job_ranks"], wrong["discarded"], recurs
    )


class GroupReplicas(ReplicaGuard):
    """Compares and heals only the parameters that `communicator` reduces, among its ranks.

    Different experts have the same names and shapes, and must never be taken for replicas.
    """

    def __init__(
        self,
        model: WeakModel,
        communicators: Sequence[Communicator],
        index: int,
        ids: Callable[[], set[int]],
        has_masters: bool = False,
    ) -> None:
        """`ids` gives the parameters of the model's communicator with that `index`."""
        super().__init__(model, communicators[index], has_masters)
        self.name += f" of experts {index}" * (index > 0)
        self._ids = ids
        own, every = communicators[index].global_ranks, communicators[0].global_ranks
        self._places = {every.index(rank): place for place, rank in enumerate(own)}
        """For the monitor's number of each of these ranks, the communicator's."""

    def _held(self, monitor: Monitor) -> dict[str, Held]:
        ids, holders = self._ids(), f" with rank {min(self._places)}"
        return {
            name: x._replace(label=x.label + holders if x.label and id(x.parameter) in ids else "")
            for name, x in super()._held(monitor).items()
        }

    def _own_repair(self, plans: list[_C.RepairPlan]) -> _C.RepairPlan | None:
        places = self._places
        own = [each for each in plans if each.donors[0] in places]
        for each in own:
            each.donors = [places[rank] for rank in each.donors]
            each.wanted = {places[rank]: keys for rank, keys in each.wanted.items()}
        return super()._own_repair(own)
