# SPDX-License-Identifier: MIT
"""The monitor, which runs the sources of findings in each step, and acts on what they find.

It alone changes the record, and writes the run log. docs/internals/architecture.md has a picture.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol

import torch
from torch.distributed import PrefixStore, Store

from byzccl import _C
from byzccl._health.advice import Moment, advice, caveat, rarity, unit
from byzccl._health.exclude_file import ExcludeFile
from byzccl._health.findings import (
    CheckArrived,
    CheckEnded,
    CleanUntil,
    Damaged,
    Diagnosed,
    DiagnosedElsewhere,
    Distrusted,
    Entry,
    Failed,
    Finding,
    Inspected,
    Missed,
    NotCovered,
    Notice,
    Passed,
    Revoked,
    StepBegins,
    Withdrawn,
    WrongCollective,
)
from byzccl._health.interrupts import is_interrupt
from byzccl._health.log_file import LogFile
from byzccl._health.mailbox import Mailbox
from byzccl._health.model import WeakModel
from byzccl._health.optimizers import Optimizers
from byzccl._health.process_end import identity_of
from byzccl._health.record import Ranks, Record, Standing
from byzccl._health.save_warning import before_save
from byzccl._health.saved import Saved, clean_fields
from byzccl._health.settings import Settings
from byzccl._health.verdict import NO_RANK, Diagnosis, Verdict
from byzccl._health.warning_entries import SUBGROUP_EVENTS, WarningEntries, append_last_error
from byzccl._inputs.user_input import error_line, user_path
from byzccl._messages import (
    MESSAGES,
    Logged,
    Repeat,
    emit,
    failure,
    line,
    recorders,
    say,
    unrecorded,
)
from byzccl._torch.dcp_planner import allow_missing_state
from byzccl._torch.optim import has_shards, is_zero_redundancy
from byzccl.errors import CollectiveError, DamagedModelError, FaultyDeviceError, InvalidArgument
from byzccl.machine import Machine, is_unknown_node

VERDICT_CODES = {
    "device": "faulty-device",
    "transient": "transient-error",
    "software": "software-error",
    "data": "unusual-data",
    "inconclusive": "inconclusive-check",
    "healthy": "healthy-device",
}
_ERRORS = {"device": FaultyDeviceError, "collective": CollectiveError, "damage": DamagedModelError}
"""A job stops with the first of these that applies, because it says most about the cause."""
_HEARTBEAT = 60.0
"""A step writes an entry if the log has had none for so many seconds."""
_LAG = 2
"""At most so many steps have ended that the monitor has not got yet."""
KNOWN_FAULTS = "known faults"
DEVICES = "devices"
"""Verification and probes both give their evidence under this name."""
DETAILS = "details"
"""Under this key, the report of an Inspection may have long texts, by hashes that the rest of the
report contains. Only those that merge() looks up are fetched. It gets None for one that has not
arrived, and then runs again later."""


@dataclass
class Step:
    """A step that has ended. On a CUDA device it reaches the monitor one step late."""

    number: int
    reductions: Sequence[Any] = ()
    """Each is like a _C.StepReport. There are none under byzccl.verify()."""

    @cached_property
    def reports(self) -> list[_C.Report]:
        return [each.report for each in self.reductions]

    def has_failed(self, ranks: Ranks) -> bool:
        """Returns whether a reduction has failed closed. Other subgroups see only its sum."""
        if ranks.subgroups > 1:
            return any(each.check.finding == "not_finite" for each in self.reports)
        return any(each.failed for each in self.reports)


class Source:
    """A source of findings. It overrides what it needs, and must not keep the monitor alive."""

    name: str
    """A source replaces an earlier one of the same name."""
    is_of_subgroup = False
    """Whether its findings differ between subgroups. They must then be notices or entries."""

    def before_step(self, monitor: Monitor) -> Iterable[Finding]:
        """Runs before each forward pass of a robustified model."""
        return ()

    def after_step(self, monitor: Monitor, step: Step) -> Iterable[Finding]:
        """Gets each step once. After the capture of a CUDA graph, another thread may call it."""
        return ()

    def before_close(self, monitor: Monitor) -> Iterable[Finding]:
        """Yields what it has held back, when the watch closes. A new watch may follow later."""
        return ()

    def finish(self, monitor: Monitor) -> Iterable[Finding]:
        """Runs when verification ends. It must wait for no other rank."""
        return ()

    def metrics(self) -> Mapping[str, float]:
        """Returns the same keys throughout a job, without the prefix "byzccl/"."""
        return {}

    def counters(self) -> Mapping[str, int]:
        """Returns the counts that a checkpoint keeps. Their names depend only on the options."""
        return {}

    def resume(self, counters: Mapping[str, int]) -> None:
        """Gets the counters() of all sources from a checkpoint, which may lack any of them."""

    def before_action(self, monitor: Monitor) -> Iterable[Finding]:
        """Runs on all ranks before `on_fault` is applied."""
        return ()

    def before_stop(self, monitor: Monitor, step: int) -> Iterable[Finding]:
        """Runs when `on_fault` first stops the job, for what was found in that step."""
        return ()

    def delays_stop(self) -> bool:
        """Returns whether `on_fault` must wait for another step before it stops the job."""
        return False

    def own_log(self, path: Path) -> Path:
        """Returns another file for the run log, if other ranks write this one."""
        return path

    def log_header(self) -> Mapping[str, Any]:
        """Returns fields for the start entry of the run log."""
        return {}

    def repeat_entries(self, since: int) -> Iterable[Entry]:
        """Returns the entries from that step on that still hold, for a rank that takes the log."""
        return ()


class Inspection(Source):
    """A source that looks at the model in each periodic check. No step is clean unless it passes.

    Each rank makes a report(), one rank calls merge() on all of them, and each rank passes the
    result to judge(). That needs no collective, so it cannot stall ranks that take different
    numbers of steps. Reports and results travel as JSON.
    """

    def applies(self, monitor: Monitor) -> bool:
        return True

    def before_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Runs before each call of an optimizer in a verified step."""

    def restart(self) -> None:
        """No outcome will follow for the reports so far."""

    def after_load(self) -> None:
        """The model may have got other values, from a checkpoint or from another rank."""

    def report(self, monitor: Monitor, step: int) -> Any:
        """It may wait for the device. If it raises, the check counts as missed."""
        raise NotImplementedError

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        """It must change nothing, so that any rank can do it for all."""
        raise NotImplementedError

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterable[Finding]:
        raise NotImplementedError

    def can_repair(self) -> bool:
        return False

    def repair(self, monitor: Monitor, step: int, has_met: bool) -> None:
        """Repairs what judge() has found. `has_met` if all ranks are known to make this call."""

    def summary(self) -> str:
        """Returns a clause that says what the last check has covered, or ""."""
        return ""


class Gradients(Protocol):
    """The one action that robustify adds. A row is a voter."""

    def exclude(self, row: int) -> bool:
        """Excludes a faulty device's gradient. Returns False if the rule cannot."""

    def include(self, row: int) -> None: ...


class Monitor:
    """All ranks give it the same findings at the same step, so they act alike."""

    def __init__(
        self,
        ranks: Ranks,
        settings: Settings = Settings(),  # noqa: B008
        optimizers: Optimizers | None = None,
        gradients: Gradients | None = None,
    ) -> None:
        self.ranks, self.settings, self.record = ranks, settings, Record()
        self.optimizers, self._gradients = optimizers or Optimizers(), gradients
        self.model: WeakModel | None = None
        self._sources: dict[str, Source] = {}
        self._occurrences: Counter[tuple[str, Hashable]] = Counter()
        self._counts = dict.fromkeys(
            ("checks", "missed_checks", "damaged_replicas", "wrong_collectives", "checks_ended"), 0
        )
        self._step = 0
        """The step of the findings that come without one."""
        self.longest_delay = 0
        """The most steps that a check's result has taken. No repair can begin before it arrives."""
        self._checked: int | None = None
        self._outcome: type[Passed | Failed | NotCovered] = NotCovered
        self._misses, self._why_missed = 0, ""
        self._excluded: set[int | None] = set()
        """The job ranks whose verdict "device" has excluded their gradient."""
        self._uncalled: list[Verdict] = []
        self._continuations = 0
        """How often the program has cleared the verdict "collective"."""
        self._has_stopped = self._has_warned_of_save = self._has_shards = False
        self._exclude_files: dict[Path, ExcludeFile] = {}
        self._logged_faults: dict[Machine, int] = {}
        """Those of the log's earlier runs. Only its writer knows them, so checkpoints lack them."""
        self._listed_hosts: set[str] = set()
        """The hosts that the exclude file has listed from the start."""
        self.last_attempt: Mapping[str, Any] = {}
        """The log's entry on the last earlier run that "raise_if_damaged" has stopped, unless a
        rank was released since."""
        self.store: _C.TimedStore | None = None
        """The sources of these ranks share it."""
        self._log: LogFile | None = None
        self.ended_log: LogFile | None = None
        """The file to which close() has written the end of the run, until another run begins."""
        self._warnings, self._process = WarningEntries(), os.getpid()
        self._failed_at: int | None = None
        """The last step before an exception."""
        self._handled: Hashable = None
        """The exception in whose handler the last step has begun, as after a missing checkpoint."""
        self.open_log(None)
        self.settings = self._with_own_log(settings)
        while unrecorded:
            self._keep(unrecorded.popleft())

    # Setting up

    def add(self, source: Source) -> None:
        """Sources run in the order in which their names were first added."""
        self._sources[source.name] = source

    def describe(self, model: WeakModel) -> None:
        self.model, self._has_shards = model, model.has_shards

    def root(self) -> torch.nn.Module | None:
        return None if self.model is None else self.model.root()

    def modules(self) -> list[torch.nn.Module]:
        return self.optimizers.modules() if (root := self.root()) is None else [root]

    def configure(self, settings: Settings) -> None:
        """Takes other settings, and warns if the exclude file lists a host of this job."""
        self.settings = self._with_own_log(settings)
        if (path := settings.exclude_file) is None or not self.ranks.speaks():
            return
        if is_unknown_node():
            say("node-name-unknown", path=path)
        if hosts := ExcludeFile(path).hosts().intersection(x.host for x in self.ranks.machines):
            self._listed_hosts = hosts
            values = {"hosts": ", ".join(sorted(hosts)), "path": path}
            self.tell(Notice("excluded-host-present", None, values))

    def _with_own_log(self, settings: Settings) -> Settings:
        """Two models of one process must not mix their steps in the environment's log."""
        if (shared := settings.log) is None or not settings.is_log_preset:
            return settings
        others = [x for x in recorders.values() if isinstance(x, Monitor) and x is not self]
        taken = {x.settings.log for x in others if x._process == self._process}
        own, number = shared, 1
        while own in taken:
            own = shared.with_suffix(f".model{(number := number + 1)}{shared.suffix}")
        if own != shared and self.ranks.speaks():
            say("log-shared", shared=shared, own=own)
        return settings._replace(log=own)

    def connect(self, store: Store, reads: bool = False) -> None:
        """Lets the ranks forward their warnings. `reads` if this one is about to open the log."""
        self._warnings.mailbox = Mailbox(store, self.ranks.subgroups)
        self._warnings.has_subgroups = self.ranks.subgroups > 1
        self.store = _C.TimedStore(PrefixStore("monitor", store), 5000, may_connect=False)
        if reads:
            self._warnings.mailbox.open()

    # The steps

    def before_step(self) -> None:
        for source in list(self._sources.values()):
            self.take(source.name, source.before_step(self))

    def after_step(self, step: Step) -> None:
        if self._awaits_log and self.ranks.speaks():
            self._take_over_log(step.number)
        self._has_steps, self._step = True, step.number
        for source in list(self._sources.values()):
            self.take(source.name, source.after_step(self, step))
        self._pass_on_warnings()
        if self._log is not None and time.monotonic() > self._log.written_at + _HEARTBEAT:
            self.write("alive", step=step.number)

    def before_close(self) -> None:
        for source in list(self._sources.values()):
            self.take(source.name, source.before_close(self))

    def finish(self) -> None:
        for source in list(self._sources.values()):
            self.take(source.name, source.finish(self))

    def act(self) -> None:
        """Applies `on_fault`. Call it on all ranks before each step. Raises FaultyDeviceError.

        A function gets only confirmed devices, because it may drain a host or leave out a rank.
        """
        self.flush()
        self._handled = identity_of(sys.exc_info()[1])
        on_fault, self._has_warned_of_save = self.settings.on_fault, False
        while callable(on_fault) and self._uncalled:
            if (verdict := self._uncalled.pop(0)) in self.record.faulty():
                on_fault(verdict)
        for source in list(self._sources.values()):
            self.take(source.name, source.before_action(self))
        causes = self.record.causes(on_fault)
        if causes and not any(each.delays_stop() for each in self._sources.values()):
            raise self._stop(causes)
        self._has_stopped = False

    def stop_if_damaged(self) -> None:
        """Applies `on_fault` to damage at once, as before a save. Raises FaultyDeviceError."""
        if causes := [x for x in self.record.causes(self.settings.on_fault) if x.is_damage]:
            raise self._stop(causes)

    def _stop(self, causes: Sequence[Standing]) -> FaultyDeviceError:
        error = self._error(causes)
        was_stopped, self._has_stopped = self._has_stopped, True
        if not was_stopped:
            last = max(error.verdicts, key=lambda each: each.step)
            for source in list(self._sources.values()):
                self.take(source.name, source.before_stop(self, last.step))
            self.write("stopped", step=last.step, outcome=last.outcome)
        return error

    def _error(self, causes: Sequence[Standing]) -> FaultyDeviceError:
        outcome = min((each.verdict.outcome for each in causes), key=list(_ERRORS).index)
        kind, causes = _ERRORS[outcome], [x for x in causes if x.verdict.outcome == outcome]
        lines = dict.fromkeys(line(each.code, each.verdict.step, each.said) for each in causes)
        verdicts = [each.verdict for each in causes]
        return kind("\n".join(lines), verdicts, **clean_fields(self.record.clean))

    # Findings

    def take(self, source: str, findings: Iterable[Finding]) -> None:
        """Acts on each finding before it asks for the next."""
        for finding in findings:
            match finding:
                case Entry(event, fields):
                    self.write(event, **fields)
                case Notice() if self._tells_for_subgroup(source):
                    self.tell(replace(finding, is_local=True))
                case Notice():
                    self.tell(finding)
                case Passed():
                    self.record.note(source, finding)
                case Failed(_, notice, ranks):
                    self.record.note(source, finding)
                    for rank in ranks:
                        self.record.note_error(self.ranks.job_ranks[rank])
                    if notice is not None:
                        self.tell(notice, failed=True)
                case Damaged():
                    self._take_damage(finding.source or source, finding)
                case Distrusted():
                    self._distrust(source, finding)
                case NotCovered(what, notice):
                    self.record.note(source, finding)
                    if notice is not None or what:
                        plain = Notice("not-covered", self._step, {"what": what}, key=what)
                        self.tell(notice or plain, **self._coverage())
                case CleanUntil() | Revoked():
                    self._correct_clean(finding)
                case WrongCollective():
                    self._take_collective(finding)
                case StepBegins(step):
                    self.repair(step)
                case CheckArrived(step, has_error):
                    self.note_trial(step, has_error)
                case Diagnosed(step, diagnoses):
                    self.publish(step, diagnoses)
                case DiagnosedElsewhere(step, job_rank, rank, machine, diagnosis):
                    own = 0 if self.ranks.speaks() else NO_RANK
                    among = Ranks([machine] * (rank + 1), [job_rank] * (rank + 1), own)
                    self.publish(step, {rank: diagnosis}, among=among)
                case Withdrawn(step, job_rank):
                    self._withdraw(step, job_rank)
                case Inspected(step, moment, merged, is_extra, delay):
                    self.longest_delay = max(self.longest_delay, delay)
                    if moment is not None:
                        self.note_moment(moment)
                    if merged is not None:
                        self.judge(step, merged, is_extra)
                case CheckEnded(step, devices):
                    self.conclude(step, devices)
                case Missed(step, reason, cause):
                    self.missed(step, reason, cause)

    def _tells_for_subgroup(self, name: str) -> bool:
        source = self._sources.get(name)
        return source is not None and source.is_of_subgroup and self.ranks.speaks_for_subgroup()

    def _take_damage(self, source: str, damage: Damaged) -> None:
        step, notice = damage.step, damage.notice
        self.record.note(source, Failed(step))
        if source in self.record.damage:
            return
        if not damage.is_logged:
            self.tell(notice, failed=True)
        seen = MESSAGES[notice.code].seen.format_map(notice.values)
        verdict = Verdict(
            step, NO_RANK, "", "", "damage", seen, "", NO_RANK,
            not_covered=self.record.not_covered, **clean_fields(self.record.clean),
        )  # fmt: skip
        said = self._text(notice)
        self.record.damage[source] = Standing(verdict, notice.code, said, False, is_damage=True)

    def _distrust(self, source: str, found: Distrusted) -> None:
        gradients = self._gradients if self.settings.enforces else None
        rows = (rank // self.ranks.per_row for rank in found.identified)
        kept = [row for row in rows if gradients is None or not gradients.exclude(row)]
        notice = Notice("distrusted-device", found.step, {"who": self.ranks.name(found.ranks)})
        self.take(
            source,
            [Damaged(found.step, notice) if kept or self._finds_shards() else Failed(found.step)],
        )

    def _finds_shards(self) -> bool:
        """Returns whether ranks update parameters that others use."""
        self._has_shards |= any(
            is_zero_redundancy(x) or has_shards(x) for x in self.optimizers.all()
        )
        return self._has_shards

    def _correct_clean(self, finding: CleanUntil | Revoked) -> None:
        before = self.record.clean
        if isinstance(finding, Revoked):
            self.record.revoke(finding.step)
        else:
            self.record.limit(finding.moments)
        if self.record.clean != before and self._checked is not None:
            self._write_check(self._checked)

    def tell(self, notice: Notice, **more: Any) -> bool:
        """Logs a message and writes its entry, with `more` fields. Returns whether it was due."""
        code, message = notice.code, MESSAGES[notice.code]
        if notice.is_only_warning:
            message = message._replace(event="")
        self._occurrences[code, notice.key] += 1
        is_due = message.repeat.is_due(self._occurrences[code, notice.key])
        said = self._text(notice) if is_due else ""
        level = message.level if notice.level is None else notice.level
        seen = message.seen.format_map(notice.values) if is_due else ""
        self._warnings.note(code)
        if is_due and level and (notice.is_local or self.ranks.speaks()):
            emit(code, notice.step, said, level)
            has_entry = (message.event and self.ranks.speaks()) or message.event in SUBGROUP_EVENTS
            if level >= logging.WARNING and not has_entry:
                self._keep(Logged(code, notice.step, said, seen, notice.job_ranks))
                if self._has_steps or notice.is_local:
                    self._pass_on_warnings()
        if message.event == "ended":
            self._counts["checks_ended"] = 1
            more["metrics"] = self.metrics()
        if message.event and (is_due or notice.fields):
            fields = {"step": notice.step, "code": code, "said": said, "seen": seen}
            if notice.job_ranks:
                more["job_ranks"] = list(notice.job_ranks)
            self.write(message.event, **{**fields, **more, **notice.fields})
        return is_due

    def record_warning(self, warning: Logged) -> None:
        """Takes what this rank has logged or raised outside of the sources, from any thread."""
        if os.getpid() != self._process:
            return
        self._keep(warning)
        if warning.code == "step-failed":
            self._failed_at, blamed = self._step, set(warning.job_ranks)
            left = range(self.ranks.lowest(), len(self.ranks.job_ranks))
            first = next((k for k in left if self.ranks.job_ranks[k] not in blamed), None)
            if self._awaits_log and first == self.ranks.own:  # The log's writer may have died.
                self._take_over_log(self._step + 1)
        # Until the first step, byzccl.watch() may still replace the log or its start entry.
        if self._has_steps or self._has_started or MESSAGES[warning.code].alarm:
            self._pass_on_warnings()

    def _keep(self, warning: Logged) -> None:
        self._warnings.add(self._with_step(warning), self.ranks.job_ranks[self.ranks.own])

    def _with_step(self, warning: Logged) -> Logged:
        is_missing = warning.step is None and self._has_steps
        return warning._replace(step=self._step + 1) if is_missing else warning

    def _pass_on_warnings(self, is_urgent: bool = False) -> None:
        if (log := self._log) is not None:
            self.start_log()
            self._warnings.write(log, is_urgent)
        elif self.ranks.own:  # Some programs give the path only to rank 0.
            self._warnings.forward(only_alarms=self.log_path is None)

    def _text(self, notice: Notice) -> str:
        return MESSAGES[notice.code].text({"restart": self._advice(), **notice.values})

    def _advice(self, has_device: bool = False) -> str:
        clean = self.record.clean
        remarks = unit(clean, self.optimizers.reductions_per_update())
        remarks += rarity(self.record.rare_fault(self.settings.verify_every))
        remarks += caveat(self._coverage().get("unseen", ""))
        return advice(clean, has_device=has_device) + remarks

    def _coverage(self) -> dict[str, str]:
        return {"unseen": "; ".join(self.record.not_covered)} if self.record.not_covered else {}

    def _take_collective(self, wrong: WrongCollective) -> None:
        is_first_kept = not wrong.is_contained and self.record.wrong_since is None
        if not wrong.is_contained:
            if is_first_kept:
                before_save(self.root(), self.optimizers.all(), self._warn_of_save)
            self.record.note_wrong_data(wrong.step)
        verdict = Verdict(
            wrong.step, NO_RANK, "", "", "collective", wrong.reason, "", NO_RANK, wrong.operator,
            differing_ranks=tuple(wrong.job_ranks), not_covered=self.record.not_covered,
            **clean_fields(self.record.clean),
        )  # fmt: skip
        notice = replace(wrong.notice, key=(wrong.notice.key, self._continuations))
        is_due = self.tell(notice, **self._fields_of(verdict), failed=not wrong.is_contained)
        if is_due or wrong.stops or is_first_kept:
            said = self._text(notice)
            standing = Standing(verdict, notice.code, said, wrong.stops, not wrong.is_contained)
            self.record.uphold(NO_RANK, standing)

    def note_repair(self, step: int, rank: int, place: str) -> None:
        """Records a repair by check_replicas(), which has given its own warning."""
        self._counts["damaged_replicas"] += 1
        self.record.note_error(self.ranks.job_ranks[rank])
        values = {"place": place, "who": self.ranks.name([rank])}
        fields = {"rank": rank // self.ranks.per_row, "heals": True}
        self.tell(Notice("replica-repaired", step, values, fields))

    # Checks, which verification and probes carry out

    def inspections(self, all: bool = False) -> list[Inspection]:
        """With `all`, it includes those that do not apply to the job so far."""
        found = (each for each in self._sources.values() if isinstance(each, Inspection))
        return [each for each in found if all or each.applies(self)]

    def checks(self) -> int:
        return self._counts["checks"]

    def note_trial(self, step: int, has_error: bool) -> None:
        """Counts a verified step for the rate of a fault, ahead of its findings."""
        self._step = step
        self.record.note_trial(has_error)

    def moment(self, step: int) -> Moment:
        """Returns the present, for a step that is about to begin."""
        return Moment(step, time.time(), self.optimizers.updates_before(step))

    def note_moment(self, moment: Moment) -> None:
        """Takes the moment() of the lowest rank, which may still be saving while others go on."""
        self.record.note_moment(moment)

    def report(self, step: int, only: Sequence[Inspection] = ()) -> dict[str, Any] | str:
        """Returns this rank's reports, or why it has none. Call it while nothing is verified."""
        try:
            return {each.name: each.report(self, step) for each in only or self.inspections()}
        except Exception as error:  # A lack of memory, say, must not end the training.
            if is_interrupt(error):
                raise
            return error_line(error)

    def merge(
        self, reports: Mapping[int, dict[str, Any] | str | None], only: Sequence[Inspection] = ()
    ) -> dict[str, Any] | str:
        """Returns what all ranks learn from their report(), or why they learn nothing."""
        inspections, whole = only or self.inspections(), {}
        for rank, report in sorted(reports.items()):
            if not isinstance(report, dict) or any(x.name not in report for x in inspections):
                why = report if isinstance(report, str) else "no report has arrived"
                return f"the model of {self.ranks.name([rank])} could not be inspected: {why}"
            whole[rank] = report
        try:
            return {
                x.name: x.merge(self, {k: whole[k][x.name] for k in whole}) for x in inspections
            }
        except Exception as error:
            if is_interrupt(error):
                raise
            return f"the reports on the model could not be compared: {error_line(error)}"

    def judge(self, step: int, merged: dict[str, Any] | str, is_extra: bool = False) -> bool:
        """Takes the result of merge(). Returns whether all inspections have passed.

        An extra check makes no step clean, because the fault that has caused it may be rare.
        """
        inspections, passed, self._step = self.inspections(), 0, step
        if isinstance(merged, dict) and any(each.name not in merged for each in inspections):
            merged = "only some ranks know the model"
        if isinstance(merged, str):
            for each in inspections:
                self.record.note(each.name, NotCovered(blocks=True))
            self.missed(step, merged, "inspection")
            return False
        for each in inspections:
            findings = list(each.judge(self, step, merged[each.name]))
            passed += Passed(step) in findings
            self.take(each.name, (x for x in findings if not (is_extra and x == Passed(step))))
        return passed == len(inspections)

    def repairs(self) -> bool:
        """Returns whether a replica that differs from the majority is repaired."""
        return self.settings.enforces and any(each.can_repair() for each in self.inspections())

    def repair(self, step: int, has_met: bool = False) -> None:
        for each in self.inspections():
            each.repair(self, step, has_met)

    def conclude(self, step: int, devices: Passed | Failed | NotCovered) -> None:
        """Ends a check, given what it has found about the devices."""
        self.record.note(DEVICES, devices)
        outcome = self.record.conclude([DEVICES, *(each.name for each in self.inspections())])
        if outcome is NotCovered and isinstance(devices, Passed):  # An inspection was missed.
            return
        if self._misses:
            self.tell(Notice("checks-resumed", step))
        self._counts["checks"] += step != self._checked
        self._checked, self._outcome, self._misses = step, outcome, 0
        self._write_check(step)

    def _write_check(self, step: int) -> None:
        saved, outcome = self.saved(), self._outcome
        self.write(
            "check", step=step, passed=outcome is Passed, inconclusive=outcome is NotCovered,
            **saved._replace(faulty=self._logged_faults | saved.faulty).write(),
            **self._coverage(), metrics=self.metrics(),
        )  # fmt: skip

    def missed(self, step: int, reason: str, case: str = "late") -> None:
        """Records that a check did not run. It warns of a new cause, and of the 10th, 100th, ...

        `case` selects the advice of the message "check-missed".
        """
        self._counts["missed_checks"] += 1
        self._misses += 1
        checks = "a check was" if self._misses == 1 else f"{self._misses} checks in a row were"
        is_new, self._why_missed = self._misses == 1 and reason != self._why_missed, reason
        is_due = is_new or Repeat.TENFOLD.is_due(self._counts["missed_checks"])
        values = {"checks": checks, "reason": reason, "case": case}
        level = None if is_due else logging.NOTSET
        self.tell(Notice("check-missed", step, values, {"metrics": self.metrics()}, level=level))

    # Verdicts on devices

    def verdict(self, rank: int) -> Verdict | None:
        """Returns the rank's last verdict that was not "healthy". "device" stays until released."""
        found = self.record.standing.get(self.ranks.job_ranks[rank])
        return None if found is None else found.verdict

    def is_faulty(self, rank: int) -> bool:
        return self.record.outcome(self.ranks.job_ranks[rank]) == "device"

    def verdict_of(self, step: int, rank: int, diagnosis: Diagnosis, among: Ranks) -> Verdict:
        return Verdict(
            step, rank, *among.machines[rank], *diagnosis[:3], among.job_ranks[rank],
            diagnosis.operator, not_covered=self.record.not_covered,
            **clean_fields(self.record.clean),
        )  # fmt: skip

    def publish(
        self,
        step: int,
        diagnoses: Mapping[int, Diagnosis],
        subjects: Collection[int] = (),
        among: Ranks | None = None,
    ) -> list[Verdict]:
        """Returns the verdicts on `subjects`, and those on others that are news.

        It runs no code of the user, which act() does. `among` are the ranks that `diagnoses`
        numbers, if they are not those of this monitor.
        """
        among, news = among or self.ranks, defaultdict[Diagnosis, list[int]](list)
        for rank in [*subjects, *(rank for rank in sorted(diagnoses) if rank not in subjects)]:
            diagnosis, job_rank = diagnoses[rank], among.job_ranks[rank]
            outcome = diagnosis.outcome
            is_kernel = outcome == "software" and diagnosis.operator
            if is_kernel and self.record.outcome(job_rank) == "device":
                self._retract(step, rank, among)
            if outcome in ("transient", "device"):
                self.record.note_error(job_rank, is_confirmed=outcome == "device")
            is_notable = outcome != "healthy" and not diagnosis.is_quiet
            is_new = self.record.outcome(job_rank) not in (outcome, "device")
            if rank in subjects or (is_notable and is_new):
                news[diagnosis].append(rank)
        return [each for item in news.items() for each in self._announce(step, *item, among)]

    def _retract(self, step: int, rank: int, among: Ranks) -> None:
        """A kernel with a bug may fail on one rank long before it does on the others."""
        self._withdraw(step, among.job_ranks[rank])
        self.tell(Notice("device-cleared", step, {"who": among.name([rank])}))

    def _withdraw(self, step: int, job_rank: int) -> None:
        if job_rank not in self.record.standing:
            return
        self.record.withdraw(job_rank)
        if (row := self.ranks.row_of(job_rank)) is None:
            self.write("withdrawn", step=step, job_rank=job_rank)
        elif row not in (self.ranks.row_of(each.job_rank) for each in self.record.faulty()):
            if self._gradients is not None:
                self._gradients.include(row)
            self.write("released", step=step, rank=row)

    def _announce(
        self, step: int, diagnosis: Diagnosis, ranks: Sequence[int], among: Ranks
    ) -> list[Verdict]:
        verdicts = [self.verdict_of(step, rank, diagnosis, among) for rank in ranks]
        code, is_device = VERDICT_CODES[diagnosis.outcome], diagnosis.outcome == "device"
        values = {"who": among.name(ranks), "reason": diagnosis.reason}
        if is_device:
            code = "faulty-shard-owner" if self._finds_shards() else code
            values |= {"case": self._exclude(verdicts), "restart": self._advice(has_device=True)}
            if among.own in ranks or self._has_shards:
                before_save(self.root(), self.optimizers.all(), self._warn_of_save)
        said = MESSAGES[code].text(values)
        self._warnings.note(code)
        # The group of a device decides whether its errors still reach the model.
        is_own = is_device and among.job_ranks[ranks[0]] in self.ranks.job_ranks
        is_damage = is_own and (self._has_shards or values["case"] != "excluded")
        for rank, verdict in zip(ranks, verdicts, strict=True):
            standing = Standing(verdict, code, said, is_device, is_damage)
            if self.record.uphold(among.job_ranks[rank], standing) and is_device:
                self._uncalled.append(verdict)
            self._write_verdict(standing)
        self.list_hosts(verdicts, self.settings.exclude_file)
        if among.speaks():
            emit(code, step, said, logging.INFO if diagnosis.is_quiet else MESSAGES[code].level)
        return verdicts

    def _exclude(self, verdicts: Sequence[Verdict]) -> str:
        """Excludes the devices' gradients if it may. Returns the `case` of the message."""
        if not self.settings.enforces or self._gradients is None:
            return "observed"
        if verdicts[0].job_rank not in self.ranks.job_ranks:
            return "elsewhere"
        for verdict in verdicts:
            self._excluded.discard(verdict.job_rank)
            row = self.ranks.row_of(verdict.job_rank)
            if row is not None and self._gradients.exclude(row):
                self._excluded.add(verdict.job_rank)
        return "excluded" if all(x.job_rank in self._excluded for x in verdicts) else "kept"

    def list_hosts(self, verdicts: Sequence[Verdict], path: Path | None) -> None:
        """Adds the hosts of the faulty devices among `verdicts` to an exclude file."""
        if path is not None:
            file = self._exclude_files.setdefault(path, ExcludeFile(path))
            file.pending.update(each.host for each in verdicts if each.outcome == "device")
            self.flush()

    def release(self, rank: int) -> None:
        # No call can release a rank of another group. So any release withdraws its verdict.
        for other in self.record.standing.keys() - {NO_RANK, *self.ranks.job_ranks}:
            self._withdraw(self._step, other)
        self.record.release(self.ranks.job_ranks[rank], self.ranks.machines[rank])
        self._logged_faults.pop(self.ranks.machines[rank], None)
        self._listed_hosts.discard(self.ranks.machines[rank].host)
        self.record.damage.pop(KNOWN_FAULTS, None)  # The next check finds any other such device.

    def recall_faults(self) -> None:
        """Reads known_faults() for a check that precedes configure() and open_log()."""
        log, hosts = self.settings.log, self.settings.exclude_file
        with suppress(OSError, InvalidArgument):  # Those two report what cannot be used.
            if hosts is not None and hosts.is_file() and os.access(hosts, os.R_OK | os.W_OK):
                self._listed_hosts = ExcludeFile(hosts).hosts()
            if log is not None and log.is_file():
                with closing(LogFile(log)) as file:
                    self._logged_faults = Saved.read(file.last("check")).faulty

    def known_faults(self) -> tuple[set[Machine], set[str]]:
        """Returns the devices and hosts that earlier runs have confirmed, and none has released."""
        return {*self._logged_faults, *self.record.earlier}, self._listed_hosts

    def release_collective(self) -> bool:
        """Lets the job go on. Returns whether there was ever damage or a wrong collective."""
        was_wrong = NO_RANK in self.record.standing or self.record.wrong_since is not None
        self.record.withdraw(NO_RANK)
        self.record.accept_damage()
        self._continuations += was_wrong or bool(self.record.damage)
        return self._continuations > 0

    # Metrics and checkpoints

    def metrics(self) -> dict[str, float]:
        outcomes = Counter(each.verdict.outcome for each in self.record.standing.values())
        step, _, updates = self.record.clean or Moment(-1)
        values: dict[str, float] = {
            "faulty_devices": outcomes["device"],
            "transient_devices": outcomes["transient"],
            "last_clean_step": step,
            "last_clean_optimizer_step": -1 if updates is None else updates,
            "alarms": len(self._warnings.alarms),
            **self._counts,
        }
        for source in self._sources.values():
            values |= {name: values.get(name, 0) + x for name, x in source.metrics().items()}
        return {f"byzccl/{name}": float(value) for name, value in values.items()}

    def saved(self) -> Saved:
        counters = (item for each in self._sources.values() for item in each.counters().items())
        return self.record.saved()._replace(counters=tuple(counters))

    def state_dict(self) -> dict[str, Any]:
        allow_missing_state()
        self._warn_of_save()
        return self.saved().write()

    def _warn_of_save(self) -> None:
        own, speaks = self.ranks.own, self.ranks.speaks()
        is_affected = self.is_faulty(own) or (self._has_shards and speaks)
        has_device = is_affected and bool(self.record.faulty())
        is_wrong = self.record.wrong_since is not None and speaks
        if (has_device or is_wrong) and not self._has_warned_of_save:
            self._has_warned_of_save = True
            cause = "faulty device" if has_device else "wrong collective"
            who, restart = self.ranks.name([own]), self._advice(has_device)
            say("saving-after-fault", who=who, cause=cause, restart=restart)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Takes a state of any number of ranks. Verdicts stay. Raises InvalidArgument."""
        clean, faulty, wrong_since, _ = saved = Saved.read(state)
        if late := [str(x) for x, step in faulty.items() if clean is None or step > clean.step]:
            hosts, restart = ", ".join(late), advice(clean)
            self.tell(Notice("loading-after-fault", None, {"hosts": hosts, "restart": restart}))
        if wrong_since is not None:
            values = {"since": wrong_since, "restart": advice(clean, has_device=False)}
            self.tell(Notice("loading-after-wrong-collective", None, values))
        self.resume(saved)

    def resume(self, saved: Saved, *, has_other_ranks: bool = False) -> None:
        self.record.resume(saved, has_other_ranks=has_other_ranks)
        self._checked = None
        if not has_other_ranks:
            self.note_load()
        for source in self._sources.values():
            source.resume(dict(saved.counters))
        self._warn_of_present(saved.faulty)

    def note_load(self) -> None:
        for each in self.inspections(all=True):
            each.after_load()

    def rejoin(self, saved: Saved | None) -> None:
        """Begins in a group of which only some ranks may have loaded a state. None is step 0."""
        if saved is not None:
            self.resume(saved)
        self.record.align(has_resumed=saved is not None)

    def regroup(self, ranks: Ranks) -> None:
        """Continues among other processes, as a restarted job would."""
        self.ranks = ranks
        self.release_collective()
        self.resume(self.saved(), has_other_ranks=True)
        self.configure(self.settings)

    def rewind(self, step: int | None) -> None:
        """Follows a count of steps that has proved too high, or with None meaningless."""
        self.record.rewind(step)

    def _warn_of_present(self, faulty: Mapping[Machine, int]) -> None:
        if not self.ranks.speaks():
            return
        for machine, since in sorted(faulty.items()):
            ranks = [rank for rank, each in enumerate(self.ranks.machines) if each == machine]
            if ranks:
                values = {"machine": machine, "since": since, "who": self.ranks.name(ranks)}
                self.tell(Notice("faulty-device-present", None, values, key=machine))

    # The run log

    def open_log(self, path: str | os.PathLike[str] | None) -> None:
        """Begins a run in that file. After an OSError, each step tries to open it again."""
        self._close_log()
        self.log_path = None if path is None else user_path(path).absolute()
        self.ended_log, self._opened_at = None, time.time()
        self._awaits_log = path is not None
        """Whether this rank opens the file once all lower ranks are lost."""
        self._has_started = self._has_steps = self._has_failed_to_open = False
        recorders[id(self)], self._failed_at = self, None
        if self.log_path is not None and self.ranks.speaks():
            self._log, self._awaits_log = LogFile(self.log_path), False
            if self._warnings.mailbox is not None:
                self._warnings.mailbox.open()
            if not self._counts["checks"]:  # A clean checkpoint predates the log's faulty devices.
                with suppress(InvalidArgument):
                    self._logged_faults = Saved.read(self._log.last("check")).faulty
                self._warn_of_present(self._logged_faults)
                if self.settings.on_fault == "raise_if_damaged":
                    attempt, release = self._log.last("attempt"), self._log.last("released")
                    self.last_attempt = {} if _is_later(release, attempt) else attempt

    def has_log(self) -> bool:
        return self._log is not None

    def start_log(self) -> None:
        """Writes the start entry, which otherwise waits for the first other one."""
        if (log := self._log) is not None:
            with log.lock:
                if not self._has_started:
                    self._has_started = True
                    self._write_start(log)

    def _write_start(self, log: LogFile) -> None:
        for source in self._sources.values():
            if (own := source.own_log(log.path)) != log.path:
                say("log-shared", shared=log.path, own=own)
                log.move_to(own)
        header = {k: x for each in self._sources.values() for k, x in each.log_header().items()}
        header = header or {
            "rule": "", "policy": "warn", "kind": "rank",
            "ranks": [machine._asdict() for machine in self.ranks.machines],
            "verify_every": self.settings.verify_every,
        }  # fmt: skip
        if (job_ranks := list(self.ranks.job_ranks)) != list(range(len(job_ranks))):
            header["job_ranks"] = job_ranks
        log.write("start", **header, writes_end=True)
        self._repeat_verdicts()

    def write(self, event: str, **content: Any) -> None:
        """Writes an entry to the run log, if this process has one."""
        if self._log is not None:
            self.start_log()
            self._log.write(event, **content)
        elif event in SUBGROUP_EVENTS and self.ranks.speaks_for_subgroup():
            self._warnings.forward_entry(event, content)
        elif event == "ended" and self.ended_log is not None:  # The job trains on without checks.
            self.ended_log.amend(event, **content)

    def _shares_log(self) -> bool:
        """Returns whether this rank sees the file in which another one has begun this run."""
        with suppress(OSError):
            if self.log_path is not None and self.log_path.is_file():
                status = self.log_path.stat()
                return status.st_size > 0 and status.st_mtime > self._opened_at
        return False

    def _take_over_log(self, step: int) -> None:
        """Continues the lost rank's file, or starts one if this host does not share it."""
        assert self.log_path is not None
        is_shared = self._shares_log()
        try:
            self._log = LogFile(self.log_path)
        except OSError as error:  # It must not end the training.
            if is_interrupt(error):
                raise
            if not self._has_failed_to_open:
                say("log-not-written", path=self.log_path, error=error)
            self._has_failed_to_open = True
            return
        self._awaits_log, self._has_started = False, is_shared and self._has_steps
        if self._has_started:
            self._repeat_verdicts()
        for source in self._sources.values():  # The lost rank has not logged its last step.
            self.take(source.name, source.repeat_entries(step - 1 if is_shared else 0))

    def _fields_of(self, verdict: Verdict) -> dict[str, Any]:
        rare = self.record.rare_fault(self.settings.verify_every)
        more = {} if rare is None else {"rare_fault": rare._asdict()}
        return asdict(verdict) | {"reductions": self.optimizers.reductions_per_update()} | more

    def _repeat_verdicts(self) -> None:
        for standing in self.record.standing.values():
            self._write_verdict(standing)

    def _write_verdict(self, standing: Standing) -> None:
        verdict, code, said, *_ = standing
        fields = {"code": code, "said": said} | self._fields_of(verdict)
        if verdict.outcome == "collective":
            self.write(MESSAGES[code].event, **fields, failed=self.record.wrong_since is not None)
        else:
            row = self.ranks.row_of(verdict.job_rank)
            left_out = verdict.outcome == "device" and verdict.job_rank in self._excluded
            self.write("verdict", **fields, row=row, left_out=left_out, owns_shard=self._has_shards)

    def flush(self) -> None:
        """Repeats failed writes. All ranks keep the hosts, in case those below them are lost."""
        for file in self._exclude_files.values():
            if file.pending and self.ranks.speaks():
                file.flush()
        if self._log is not None:
            self._log.flush()

    def is_failure(self, error: BaseException | None) -> bool:
        """Returns False for an exception in whose handler the program has trained."""
        return error is not None and identity_of(error) != self._handled

    def close(self, error: BaseException | None = None, may_stop: bool = False) -> None:
        """Ends the run, because of `error` if there is one. open_log() may begin another.

        With `may_stop`, it calls stop_if_damaged() unless the job has failed or stopped already.
        """
        error = error if self.is_failure(error) else None
        try:
            if may_stop and error is None and not self._has_stopped:
                self.stop_if_damaged()
        finally:
            self._end_run(error)

    def _end_run(self, error: BaseException | None) -> None:
        if error is not None and not (self._has_failed() or isinstance(error, FaultyDeviceError)):
            self._log_last_error(self._with_step(failure(error)))
        self.flush()
        if self._has_started and self.ranks.job_ranks[self.ranks.own] == 0:
            self._pass_on_warnings(is_urgent=True)  # For other ranks, the store may have gone.
        self._warnings.end_run()
        recorders.pop(id(self), None)
        self._close_log(has_error=error is not None)

    def _log_last_error(self, error: Logged) -> None:
        self._keep(error)
        if self._awaits_log and self.log_path and self.store is not None and self._shares_log():
            append_last_error(
                self.log_path, self.store, error, self.ranks.job_ranks[self.ranks.own]
            )
        self._pass_on_warnings()

    def _has_failed(self) -> bool:
        """Returns whether one of the last steps has raised an exception."""
        return self._failed_at is not None and 0 <= self._step - self._failed_at <= _LAG

    def _close_log(self, has_error: bool = False) -> None:
        """A run that has a start must get an end, or else it looks as if it was killed."""
        if self._log is not None:
            if self._has_started:
                has_failed = has_error or self._has_stopped or self._has_failed()
                self.write("end", outcome="failed" if has_failed else "finished")
                self.ended_log = self._log
            self._log.close()
        self._log, self._awaits_log = None, False


def _is_later(entry: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    with suppress(KeyError, TypeError):  # An entry may be missing or damaged.
        return bool(entry["time"] > other["time"])
    return False
