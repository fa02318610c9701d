# SPDX-License-Identifier: MIT
"""The source that reads the rule's reports, and identifies the ranks with bad gradients."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from byzccl import _C
from byzccl._health.findings import Entry, Finding, Notice
from byzccl._health.monitor import Monitor, Source, Step
from byzccl._views.run_view import far
from byzccl._watch.alterations import Alterations
from byzccl._watch.ceiling_notice import CeilingNotice
from byzccl._watch.equal_gradients import EqualGradients
from byzccl._watch.filter_notices import FilterNotices
from byzccl._watch.job import Job, Reduction, Suspects
from byzccl._watch.order_test import OrderTest
from byzccl._watch.rule_traits import protects, tolerated
from byzccl._watch.run_log import start_fields, step_fields
from byzccl._watch.self_report import SelfReport, SelfReports
from byzccl._watch.sights import Reported, Sight, Sights
from byzccl._watch.suspicion import Cause, Limits, RankRecord, Spell, Suspicion
from byzccl.errors import SuspectError

_PATIENCE = 1.0
"""The seconds to wait for a rank's self-report, which that rank sends before the same step."""

_METRICS_PERIOD = 100
"""The log repeats unchanged metrics once in so many steps, in case it was rotated."""

_NOT_FINITE = "testimony"
"""The topic of the self-reports about a gradient that is not finite."""


def reason(record: RankRecord, m: int) -> str:
    """Explains why a rank is a suspect, as the rest of a sentence about the rank."""
    times = record.times_farther
    if math.isfinite(times):
        said = f"is {_farther(times)}"
    elif math.isfinite(record.reach):
        said = "differs from most, which are equal"
    else:
        said = "sent a gradient that is not finite"
        if not record.bad_parameter:
            said += " or whose norm overflows"
            if record.deviating_parameter:
                said += f" in {record.deviating_parameter}"
        else:
            said += f", first in {record.bad_parameter}"
            if record.bad_bucket is not None:
                said += f" (bucket {record.bad_bucket})"
            if record.bad_parameters > 1:
                said += f" of {record.bad_parameters} parameters"
    return f"{said}, {_ordinal(record.recently)} time in {m} steps"


def reason_for(cause: Cause, record: RankRecord, limits: Limits) -> str:
    """Explains why `cause` makes a rank a suspect, and in which parameter, like reason()."""
    if cause == "zeros":
        count = f"{_ordinal(record.zeros)} time in {limits.m} steps"
        return f"sent a gradient that is exactly zero, {count}"
    if cause == "altered":
        return f"had its gradient altered in {limits.lasting} of the last {limits.m} steps"
    if cause == "rare":
        count = f"{_ordinal(record.huge_outliers)} time in {limits.long:,} steps"
        said = f"is {_farther(record.times_farther)}, {count}"
    else:
        said = reason(record, limits.m)
    if record.deviating_parameter and math.isfinite(record.reach):
        said += f", and deviates most in {record.deviating_parameter}"
    return said


def lasting_reason(spell: Spell) -> str:
    """Explains why a rank is not an outlier by mere chance, like reason()."""
    return (
        f"was an outlier in {spell.steps} steps in a row, and in step {spell.last} "
        f"{_farther(spell.times_farther)}"
    )


def _farther(times: float) -> str:
    return f"{far(times)} times farther out than most"


def _ordinal(count: int) -> str:
    endings = {1: "st", 2: "nd", 3: "rd"}
    return f"{count}{'th' if count % 100 in (11, 12, 13) else endings.get(count % 10, 'th')}"


def _bucket_names(reductions: Sequence[Reduction], reports: Sequence[Reported]) -> list[str]:
    """Returns a name for each bucket of a step. A report without buckets counts as one."""
    names: list[str] = []
    for reduction, report in zip(reductions, reports, strict=True):
        known, count = reduction.bucket_names, max(1, len(report.buckets))
        if len(known) == count:
            names += (name or "the root module" for name in known)
        else:
            names += [f"bucket {len(names) + index}" for index in range(count)]
    return names


class Outliers(Source):
    """byzccl.watch() describes the options.

    A rank is an index into the reports here. Records and entries number the voters of the job.
    """

    name = "outliers"
    is_of_subgroup = True

    def __init__(self, job: Job, limits: Limits, policy: str, on_exceed: str) -> None:
        self.limits, self.policy, self.on_exceed = limits, policy, on_exceed
        self.voters = voters = job.voters
        self._rows, self._own = voters.compared(), voters.own // voters.subgroups
        self._owner, self._exclusions = job.owner, job.exclusions
        self._is_relative = getattr(job.owner(), "against", None) is not None
        """Under a recipe, what happens to all ranks is no evidence against one."""
        self._alterations = Alterations(len(self._rows))
        self._filter_notices = FilterNotices()
        self._ceiling_notice = CeilingNotice()
        witness = voters.own if voters.member is None else voters.member
        self._self_reports = SelfReports(voters.store, witness)
        self.rule, self._is_enforced = "", True
        """Those of the last step."""
        self._logged_metrics: dict[str, float] = {}
        self.forget_steps()

    def take_over(self, old: Outliers) -> None:
        self._alterations, self._filter_notices = old._alterations, old._filter_notices

    def forget_steps(self) -> None:
        n, limits = len(self._rows), self.limits
        self.suspicion = Suspicion(n, limits, self.voters.kind, self._is_relative)
        later = limits.settled if self._is_relative else limits.k
        self._equal_gradients = EqualGradients(limits.k, later)
        self._order_test = OrderTest(n, limits.threshold, self.voters.momentum)
        self.new_suspects: list[RankRecord] = []
        """Those that `on_suspect` has yet to get."""
        self._reported: dict[int, RankRecord] = {}
        """The record of each suspect at the step at which it became one."""
        self._warned: set[int] = set()
        """The suspects named by the warning that there are too many, while that holds."""
        self._raised: set[int] = set()
        self._excess: tuple[str, list[int]] | None = None
        """The arguments of the SuspectError, once there were more suspects than the rule
        tolerates."""

    def release(self, rank: int) -> None:
        self.suspicion.forgive(rank)
        self._order_test.forget(rank)
        self._reported.pop(rank, None)
        self._raised.discard(rank)
        if self._excess and rank in self._excess[1]:
            self._excess = None

    def unconfirmed(self, monitor: Monitor) -> Suspects:
        rows = (row for row in self.suspicion.suspects() if not self._is_faulty(monitor, row))
        return {(row, self.suspicion.since(row)) for row in rows}

    def _is_faulty(self, monitor: Monitor, row: int) -> bool:
        return any(map(monitor.core.is_faulty, self.voters.ranks_of(self._rows[row])))

    def metrics(self) -> dict[str, float]:
        return {
            "suspects": len(self.suspicion.suspects()),
            "left_out": len(self._exclusions.rows),
            "lost": len(self.voters.machines) - len(self.voters.left()),
            "altered_gradients": self.suspicion.flagged(),
        }

    def log_header(self) -> dict[str, Any]:
        rule, enforced, voters = self.rule, self._is_enforced, self.voters
        if not rule and hasattr(owner := self._owner(), "enforce"):
            rule, enforced = owner.rule, owner.enforce
        more = {"subgroups": voters.subgroups} if voters.subgroups > 1 else {}
        return (
            start_fields(
                rule,
                self.policy,
                self.limits,
                voters.machines,
                voters.kind,
                enforced,
                voters.devices,
            )
            | more
        )

    def repeat_entries(self, since: int) -> Iterator[Entry]:
        for record in self._reported.values():
            if (step := record.suspect_since or 0) >= since:
                fields = {"step": step, "code": "suspect-rank", "said": f"{record} {record.reason}"}
                yield Entry("suspect", fields | asdict(record))

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        number, reports, rows = step.number, step.reports, self._rows
        ignored = {rows.index(row) for row in self._exclusions.rows if row in rows}
        self.rule, self._is_enforced = reports[0].rule, reports[0].enforced
        buckets = partial(_bucket_names, step.reductions, reports)
        orders = self._order_test.observe(number, reports, buckets)
        faulty = [row for row in ignored if self._is_faulty(monitor, row)]
        may_join = self.voters.may_join()
        sights = self.suspicion.observe(number, reports, ignored, may_join, orders, faulty)
        for rank in self.suspicion.firm_suspects():
            self._order_test.forget(rank)  # Its finding would outlast the fault.
        self._publish_own(number, sights[self._own], step.reductions)
        if monitor.core.log.is_open and rows.start == 0:
            yield from self._entries(monitor, number, sights, reports)
        suspects, names = self.suspicion.suspects(), partial(self._names, monitor)
        yield from self._alterations.observe(number, sights, reports, buckets, suspects, names)
        yield from self._filter_notices.observe(number, reports)
        yield from self._ceiling_notice.observe(number, reports, names)
        yield from self._changes(monitor, number)
        yield from self.count_lasting(monitor)
        for ranks in self._equal_gradients.observe(reports):
            values = {"who": names(ranks), "times": self._equal_gradients.streak(ranks)}
            yield Notice("equal-gradients", number, values, {"ranks": [rows[k] for k in ranks]})

    def _entries(
        self, monitor: Monitor, step: int, sights: Sights, reports: Sequence[Reported]
    ) -> Iterator[Entry]:
        fields, left = step_fields(step, sights, reports), self.voters.left()
        before, self._logged_metrics = self._logged_metrics, monitor.core.metrics()
        if before != self._logged_metrics or step % _METRICS_PERIOD == 0:
            fields["metrics"] = self._logged_metrics
        if len(left) < len(sights):
            fields["lost"] = sorted({*range(len(sights))} - {*left})
        yield Entry("step", fields)
        for owner, ranks in (healed for report in reports for healed in report.healed):
            yield Entry("healed", {"step": step, "owner": owner, "ranks": ranks})

    def _publish_own(self, step: int, own: Sight, reductions: Sequence[Reduction]) -> None:
        """Publishes what only this rank knows, before this rank waits for any other's report."""
        # A GPU can locate the values only in steps that begin after it has read a bad one.
        if not own.finite and (found := [one.own for one in reductions if one.own]):
            self._self_reports.give(_NOT_FINITE, found[0])
        if self.suspicion.since(self._own) == step:
            worst = reductions[_C.worst_reduction([one.report for one in reductions], self._own)]
            is_known = not own.zero and self._own in self.suspicion.firm_suspects()
            parameter = worst.deviating_parameter if is_known else ""
            self._self_reports.give(f"deviation/{step}", SelfReport(parameter))

    def _changes(self, monitor: Monitor, step: int) -> Iterator[Finding]:
        """Reports each new suspect once, and logs the ranks that are no longer suspects."""
        suspects = self.suspicion.suspects()
        for rank in sorted(self._reported.keys() - suspects):
            del self._reported[rank]
            yield Entry("well", {"step": step, "rank": self._rows[rank]})
        for rank in suspects:
            told = self._reported.get(rank)
            if told and told.suspect_since == self.suspicion.since(rank):
                continue
            record, cause = self.record(monitor, rank, _PATIENCE), self.suspicion.cause(rank)
            why = (
                self.suspicion.finding(rank)
                if cause == "order"
                else reason_for(cause, record, self.limits)
            )
            self._reported[rank] = record = replace(record, reason=why)
            self.new_suspects.append(record)
            values = {"who": record, "reason": why, "rule": self.rule} | self._consequence(record)
            yield Notice("suspect-rank", step, values, asdict(record))

    def _consequence(self, record: RankRecord) -> dict[str, Any]:
        if record.only_warns:
            return {"case": "weak"}
        if not record.enforced:
            sight = self.suspicion.sight(self._rows.index(record.rank))
            done = "excluded" if sight.excluded else "clipped" if sight.flagged else "accepted"
            return {"case": "unenforced", "done": done}
        if (count := len(self.suspicion.firm_suspects())) > self._tolerated():
            return {"case": "excess", "count": count}
        return {"case": "ignored" if self.policy == "ignore" else "reported"}

    def count_lasting(self, monitor: Monitor) -> Iterator[Notice]:
        """Checks whether more ranks are lasting outliers than the rule tolerates.

        It runs for each step: when several are read at once, the last may no longer show the
        excess.
        """
        if self.policy != "warn" or self._excess:
            return
        bad = {rank: lasting_reason(spell) for rank, spell in self.suspicion.lasting().items()}
        n = len(self._rows)
        if not (bad and len(bad) > self._tolerated() and protects(self.rule, n)):
            self._warned.clear()
        elif not bad.keys() <= self._warned:
            yield self._exceed(monitor, bad)

    def _exceed(self, monitor: Monitor, bad: Mapping[int, str]) -> Notice:
        code, step, ranks = "too-many-suspects", self.suspicion.next_step - 1, sorted(bad)
        evidence = [f"{self.record(monitor, rank)} {bad[rank]}" for rank in ranks]
        values = {
            "count": len(ranks), "kind": self.voters.kind, "rule": self.rule,
            "tolerated": self._tolerated(), "evidence": "; ".join(evidence), "case": self.on_exceed,
        }  # fmt: skip
        if self.on_exceed == "raise":
            self._excess = _C.warning_text(_C.make_warning(code, values, step, ())), ranks
        else:
            self._warned.update(ranks)
        level = logging.NOTSET if self._excess else None
        fields = {"ranks": [self._rows[rank] for rank in ranks], "evidence": evidence}
        members = (each for rank in ranks for each in self.voters.ranks_of(self._rows[rank]))
        blamed = list(map(self.voters.job_rank, members))
        return Notice(code, step, values, fields, level=level, job_ranks=blamed)

    def act(self, monitor: Monitor) -> Iterator[Notice]:
        """Raises SuspectError. All ranks have seen the same steps, so they act alike."""
        if self.policy != "warn" and not self._excess:
            yield from self._apply_policy(monitor)
        if self._excess:
            raise SuspectError(*self._excess)

    def _apply_policy(self, monitor: Monitor) -> Iterator[Notice]:
        suspects, ignored = set(self.suspicion.firm_suspects()), self._exclusions.rows
        if not suspects:
            return
        bad = (suspects | ignored) & set(self.voters.left())
        if len(bad) > self._tolerated():
            told = {k: f"{x.reason} (step {x.suspect_since})" for k, x in self._reported.items()}
            why = {rank: told.get(rank, "is ignored from earlier on") for rank in bad}
            yield self._exceed(monitor, why)
        elif self.policy == "raise" and (new := suspects - self._raised):
            self._raised |= new
            raise SuspectError(f"bad gradients of {self._names(monitor, new)}", sorted(new))
        elif self.policy == "ignore" and not suspects <= ignored:
            self._exclusions.ignore(ignored | suspects)

    def _tolerated(self) -> int:
        return tolerated(self.rule, len(self._rows))

    def _names(self, monitor: Monitor, ranks: Iterable[int]) -> str:
        return ", ".join(str(self.record(monitor, rank)) for rank in sorted(ranks))

    def record(self, monitor: Monitor, rank: int, seconds: float = 0.0) -> RankRecord:
        row = self._rows[rank]
        record = self.suspicion.record(
            rank, self.voters.machines[row], row in self._exclusions.rows
        )
        record = replace(record, rank=row)
        if rank in self._reported:
            record = replace(record, reason=self._reported[rank].reason)
        if verdicts := list(filter(None, map(monitor.core.verdict, self.voters.ranks_of(row)))):
            worst = max(verdicts, key=lambda each: (each.outcome == "device", each.step))
            record = replace(record, verdict=worst.outcome)
        witness = row
        if self.voters.members:
            if record.member is None:
                return record
            width = len(self.voters.members) // len(self.voters.machines)
            witness = row * width + record.member % width
            record = replace(record, member=witness, **self.voters.members[witness]._asdict())
        if self.voters.kind != "replica":
            record = replace(record, job_rank=self.voters.job_rank(witness))
        if record.suspect_since is not None:
            deviation = self._self_reports.of(f"deviation/{record.suspect_since}", witness, seconds)
            record = replace(record, deviating_parameter=deviation.parameter)
        if record.not_finite == 0:
            return record
        # The rank published this report before the other one, so there is no second wait.
        said = self._self_reports.of(_NOT_FINITE, witness)
        return replace(
            record,
            bad_parameter=said.parameter,
            bad_bucket=said.bucket,
            bad_parameters=said.parameters,
        )
