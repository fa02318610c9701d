# SPDX-License-Identifier: MIT
"""The watch: it reads each step's reports before the next step, and identifies bad ranks."""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, replace
from itertools import groupby
from typing import Any, NamedTuple, Protocol, TypeAlias

import torch

from byzccl import _C
from byzccl._health.interrupts import is_interrupt
from byzccl._health.verdict import NO_RANK
from byzccl._inputs.user_input import user_path
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import outside_compiler
from byzccl._training import capture, coverage
from byzccl._training.job import Job
from byzccl._training.voters import Voters
from byzccl._watch.alterations import Alterations
from byzccl._watch.equal_gradients import EqualGradients
from byzccl._watch.filter_notices import FilterNotices
from byzccl._watch.order_test import OrderTest
from byzccl._watch.rule_traits import blindness, can_ignore, protects, tolerated
from byzccl._watch.run_log import RunLog
from byzccl._watch.run_view import far
from byzccl._watch.self_report import SelfReport, SelfReports
from byzccl._watch.suspicion import (
    Cause,
    Limits,
    RankRecord,
    Reported,
    Sight,
    Spell,
    Suspicion,
    badness,
    see,
)
from byzccl.errors import InvalidArgument, SuspectError

_PATIENCE = 1.0
"""The seconds to wait for a rank's self-report, which that rank sends before the same step."""

_REPLAY_PAUSE = 0.005
"""The seconds between two looks at the replays of a CUDA graph."""

_METRICS_PERIOD = 100
"""The log repeats unchanged metrics once in so many steps, in case it was rotated."""

_NOT_FINITE = "testimony"
"""The topic of the self-reports about a gradient that is not finite."""

_logger = logging.getLogger("byzccl")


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
            said += " or cannot be squared"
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
        return f"was flagged by the rule in {limits.lasting} of the last {limits.m} steps"
    if cause == "rare":
        count = f"{_ordinal(record.huge_outliers)} time in {limits.long:,} steps"
        said = f"is {_farther(record.times_farther)}, {count}"
    else:
        said = reason(record, limits.m)
    if record.deviating_parameter and math.isfinite(record.reach):
        said += f", and deviates most in {record.deviating_parameter}"
    return said


def not_enforced(rule: str, sight: Sight) -> str:
    """Says what the rule would have done to a suspect's gradient in a step, as a clause."""
    done = "left out" if sight.excluded else "limited" if sight.flagged else "accepted"
    return f"{rule} would have {done} its gradient, but is not enforced"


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


class Selected(NamedTuple):
    """One reduction of a step, for a source that does not record its steps in the core."""

    step: int
    report: _C.Report
    own: SelfReport | None = None
    """Where this rank's own gradient was not finite, if that is known."""
    deviating_parameter: str = ""
    """Where this rank's own gradient deviated most, if it was an outlier and that is known."""
    bucket_names: Sequence[str] = ()
    """What each bucket of the report holds, if that is known."""


Reduction: TypeAlias = _C.StepReport | Selected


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


class Source(Protocol):
    """Provides the reports of each step, as DDP's hook does."""

    @property
    def begun(self) -> int:
        """The steps whose reductions this process has begun. It never waits for a device."""

    def watch(self, on: bool) -> None:
        """Turns the recording of reports for steps() on or off."""

    def steps(self, first: int, all: bool = False) -> Sequence[Reduction]:
        """Returns the reductions from step `first` on, in order.

        The result is the same on all ranks between the same two steps. With `all` it includes the
        reductions whose reports require a wait for the device.
        """

    def measure(self, every: int, rule: _C.Rule) -> None:
        """Also measures distances with `rule`, once in `every` steps.

        In every step, the threshold of `rule` decides whether this rank's own gradient is an
        outlier.
        """

    def ignore(self, ranks: Sequence[int]) -> None:
        """Leaves out these ranks' gradients from the next step on."""


class Watch:
    """Keeps a record of each rank. byzccl.watch() gives `robust.watch` other settings."""

    def __init__(
        self,
        owner: object,
        source: Source,
        voters: Voters,
        *,
        limits: Limits = Limits(),  # noqa: B008
        policy: str = "warn",
        on_exceed: str = "raise",
        log: str | os.PathLike[str] | None = None,
        on_suspect: Callable[[RankRecord], object] | None = None,
    ) -> None:
        """Closes when `owner`, held weakly, is destroyed. byzccl.watch() describes the options."""
        self.source = source
        self.voters = voters
        self.policy = policy
        self.limits = limits
        self._lock: AbstractContextManager[object] = nullcontext()
        """It becomes a real lock when a second thread starts to follow replays."""
        self._is_relative = getattr(owner, "against", None) is not None
        """Under a recipe, what happens to all ranks is no evidence against one."""
        job = getattr(owner, "_job", None)
        self._job = job if isinstance(job, Job) else Job(voters, lambda: source.begun)
        self._health = self._job.health
        self._forget_steps()
        self._alterations = Alterations(len(voters.machines))
        self._filter_notices = FilterNotices()
        witness = voters.own if voters.member is None else voters.member
        self._self_reports = SelfReports(voters.store, witness)
        self._open_log(log)
        self._has_failed_to_open = False
        self._began = time.time()
        self._on_suspect = on_suspect
        self._on_exceed = on_exceed
        self._rule = ""
        self._ignored: set[int] = set()
        self._health.owner, self._job.is_watched = weakref.ref(self), True
        self._has_started = False
        """Whether the log has its start entry."""
        self._logged_metrics: dict[str, float] = {}
        self._closed = False
        self._measure_every = 0
        self._is_in_callback = False
        self._maker = os.getpid()
        self._owner: Callable[[], Any] = weakref.ref(owner)
        self._end = weakref.finalize(owner, self._close_at_end)
        source.watch(True)

    def _open_log(self, log: str | os.PathLike[str] | None) -> None:
        """Raises OSError."""
        self._log = RunLog(log) if log is not None and self.voters.speaks() else None
        self._spare_log = None if log is None or self._log else user_path(log).absolute()
        """The file that this rank continues if all lower ranks are lost."""
        if self._log:
            self._health.recall(self._log)

    def _take_over(self, old: Watch, measure_every: int, rule: str) -> None:
        """Continues for a closed watch of the same model."""
        self._ignored |= old._ignored
        self._alterations = old._alterations
        self._filter_notices = old._filter_notices
        self._measure(measure_every, rule)
        if self._job.is_replayed:
            self._start_thread()

    def _reopen(self) -> None:
        """Starts again after close(), with the same settings and the job's current voters."""
        Watch.__init__(
            self, self._owner(), self.source, self._job.voters, limits=self.limits,
            policy=self.policy, on_exceed=self._on_exceed, on_suspect=self._on_suspect,
            log=self._log.path if self._log else self._spare_log,
        )  # fmt: skip

    def _measure(self, every: int, rule: str) -> None:
        """Measures distances once in `every` steps, with the f of `rule`."""
        f = tolerated(rule, len(self.voters.machines))
        finite = min(self.limits.threshold, sys.float_info.max)  # A rule takes no infinite one.
        self.source.measure(every, _C.Rule(f"guarded_mean(f={f}, threshold={finite})"))
        self._measure_every = every

    def begin_anew(self) -> None:
        """Forgets all steps, as after a checkpoint was loaded. Ignored ranks stay ignored."""
        with self._lock:
            self._job.first = 0
            self._forget_steps()

    def _forget_steps(self) -> None:
        n, limits = len(self.voters.machines), self.limits
        with self._lock:
            self._suspicion = Suspicion(n, limits, self.voters.kind, self._is_relative)
            later = limits.settled if self._is_relative else limits.k
            self._equal_gradients = EqualGradients(limits.k, later)
            self._order_test = OrderTest(n, limits.threshold, self.voters.momentum)
            self._reported: dict[int, RankRecord] = {}
            """The record of each suspect at the step at which it became one."""
            self._warned: set[int] = set()
            """The suspects named by the warning that there are too many, while that holds."""
            self._raised: set[int] = set()
            self._excess: tuple[str, list[int]] | None = None
            """The arguments of the SuspectError, once there were more suspects than the rule
            tolerates."""

    @outside_compiler
    def look(self) -> None:
        """Processes the steps since the last call. Call it between steps, on every rank.

        `robustify` calls it before each step. It blocks only when a new suspect has yet to report
        its parameter, and then for up to a second. Raises SuspectError on all ranks if the policy
        or `on_exceed` requires it, and FaultyDeviceError if `on_fault` does.
        """
        if not self._closed:
            self._look()
        for starter in self._job.before_step:
            starter(self._job)

    def _look(self) -> None:
        self._take_in()
        is_training = torch.is_grad_enabled() or is_in_backward()  # One rank may evaluate alone.
        if is_training and not self.voters.may_join():
            self._health.act()
        if self.policy != "warn" and not self._excess:
            self._act()
        if self._excess:
            raise SuspectError(*self._excess)

    def _look_in_join(self, has_joined: bool) -> None:
        """Runs before each reduction under Join, also on the ranks that have run out of data.

        Only here can all ranks raise: at the time of look(), those ranks wait in a collective.
        """
        if has_joined and self._health.settings.verify_every:
            self._take_in()
            for starter in self._job.before_step:
                starter(self._job)
        if not self._closed:
            self._health.act()

    def suspects(self) -> tuple[RankRecord, ...]:
        """Returns the records of the current suspects, in rank order.

        On a CUDA device reports are read one step late, so the newest step may be missing. After a
        capture it waits for all replays, so that the ranks agree. Issues a UserWarning if no
        outlier can be identified because no distances are measured.
        """
        with self._lock:
            self._take_in(all=self._job.is_replayed)
            if self._suspicion.is_blind():
                warnings.warn(blindness(self._rule), UserWarning, stacklevel=2)
            return tuple(self._record(rank) for rank in self._suspicion.suspects())

    def ranks(self) -> tuple[RankRecord, ...]:
        """Returns the records of all ranks, whether they are suspects or not."""
        with self._lock:
            self._take_in(all=self._job.is_replayed)
            return tuple(self._record(rank) for rank in range(len(self.voters.machines)))

    def release(self, rank: int) -> None:
        """Clears the rank's record. If it was ignored, it counts again from the next step on.

        Call it on every rank, between the same two steps. The rank -1, which the verdict
        "collective" has, clears that verdict; later steps are still not clean.
        """
        if rank == NO_RANK and self._health.release_collective():
            self._write("continued", step=self._suspicion.next_step)
            return
        n, kind = len(self.voters.machines), self.voters.kind
        if rank not in range(n):
            raise InvalidArgument(f"there is no {kind} {rank}, only {n} {kind}s")
        with self._lock:
            self._take_in(all=self._job.is_replayed)
            self.source.ignore(sorted(self._ignored - {rank}))
            self._suspicion.forgive(rank)
            self._order_test.forget(rank)
            self._reported.pop(rank, None)
            if self._is_faulty(rank) and (owner := self._owner()) is not None:
                owner._count_as_excluded(rank, False)
            for member in self.voters.ranks_of(rank):
                self._health.release(member)
            self._raised.discard(rank)
            self._ignored.discard(rank)
            if self._excess and rank in self._excess[1]:
                self._excess = None
            self._write("released", step=self._suspicion.next_step, rank=rank)

    def close(self) -> None:
        """Processes the last steps, and stops watching. Waits for a CUDA device.

        Ignored ranks stay ignored until they are released.
        """
        if self._closed or os.getpid() != self._maker:
            return
        with self._lock:
            self._take_in(all=True)
            self._closed, self._job.is_watched = True, False
        self._end.detach()
        self.source.watch(False)
        self._health.flush()
        if self._log:
            self._log.close()

    def _close_at_end(self) -> None:
        self._job.has_ended = True
        self.close()

    def _follow_replays(self) -> None:
        """Starts a thread that processes the steps, because a CUDA graph's replays call no look().

        Raises InvalidArgument if the settings do not allow that.
        """
        if self._job.is_replayed:
            return
        if not self._closed:
            capture.check_watch(self.policy, self._on_exceed, self._measure_every)
        self._start_thread()

    def _start_thread(self) -> None:
        self._take_in(all=True)
        self._lock, self._job.is_replayed = threading.RLock(), True
        threading.Thread(target=self._follow, name="byzccl-watch", daemon=True).start()

    def _follow(self) -> None:
        while not self._closed:
            time.sleep(_REPLAY_PAUSE)
            try:
                self._take_in()
            except Exception:  # No caller is there to get it.
                _logger.exception("an error occurred while the watch processed a step")

    def _may_become_suspect(self) -> bool:
        """Returns whether one more finite gradient can make this process's voter a suspect."""
        return not self._closed and self._suspicion.is_near(self.voters.own)

    def _unconfirmed_suspects(self) -> list[RankRecord]:
        """Returns the suspects without the verdict "device". Their records have no self-reports."""
        suspicion, machines = self._suspicion, self.voters.machines
        rows = [] if self._closed else suspicion.suspects()
        unconfirmed = (row for row in rows if not self._is_faulty(row))
        return [suspicion.record(row, machines[row], False) for row in unconfirmed]

    def _row(self, rank: int) -> int:
        return rank // len(self.voters.ranks_of(0))

    def _is_faulty(self, row: int) -> bool:
        return any(map(self._health.is_faulty, self.voters.ranks_of(row)))

    def _write(self, event: str, **content: Any) -> None:
        """Writes an entry that may precede the first step."""
        if self._log and not self._closed:
            if not self._has_started and hasattr(owner := self._owner(), "enforce"):
                self._start(self._log, owner.rule, owner.enforce)
            self._log.write(event, **content)

    def _metrics(self) -> dict[str, int]:
        return {
            "suspects": len(self._suspicion.suspects()),
            "left_out": len(self._ignored),
            "lost": len(self.voters.machines) - len(self.voters.left()),
            "altered_gradients": self._suspicion.flagged(),
        }

    def _reductions_per_update(self) -> int:
        """Returns 0 if no optimizer is known."""
        model = self._health.model()
        updates = 0 if model is None else coverage.updates_of(model)
        return updates and round(self.source.begun / updates)

    def _count_again(self, row: int) -> None:
        if row in self._ignored and (owner := self._owner()) is not None:
            self.source.ignore(sorted(self._ignored - {row}))
            self._ignored.discard(row)
            owner._count_as_excluded(row, False)

    def _leave_out(self, row: int) -> bool:
        """Leaves out a row's gradient until it is released. Returns False if the rule cannot."""
        if (owner := self._owner()) is None:
            return False
        ignored, rule = self._ignored | {row}, owner.rule
        is_allowed = can_ignore(rule) and not self._job.is_replayed
        if not is_allowed or len(ignored) > tolerated(rule, len(self.voters.machines)):
            return False
        self.source.ignore(sorted(ignored))
        self._ignored = ignored
        owner._count_as_excluded(row, True)
        return True

    def _take_in(self, all: bool = False) -> None:
        # The garbage collector would close the watch in the middle of a step if it freed the owner.
        owner = self._owner()
        with self._lock:
            if not self._closed and not self._is_in_callback:
                self._process_steps(all)
        del owner

    def _call_back(self, on_suspect: Callable[[RankRecord], object], record: RankRecord) -> None:
        """Replays arrive in batches, which the callback must neither cut short nor repeat."""
        if not self._job.is_replayed:
            on_suspect(record)
            return
        self._is_in_callback = True
        try:
            on_suspect(record)
        except (Exception, SystemExit):
            _logger.exception("on_suspect has raised, which cannot stop the replays of a graph")
        finally:
            self._is_in_callback = False

    def _process_steps(self, all: bool) -> None:
        self._count_lasting()  # a signal handler may have interrupted the last call
        steps = self.source.steps(self._suspicion.next_step - self._job.first, all)
        for step, several in groupby(steps, lambda reduction: self._job.first + reduction.step):
            if self._closed:  # on_suspect has closed it.
                return
            reductions = list(several)
            reports = [reduction.report for reduction in reductions]
            if self._spare_log and self.voters.speaks():
                self._take_over_log(step, reports[0])
            buckets = _bucket_names(reductions, reports)
            findings = self._order_test.observe(step, reports, buckets)
            may_join = self.voters.may_join()
            faulty = list(filter(self._is_faulty, self._ignored))
            sights = self._suspicion.observe(
                step, reports, self._ignored, may_join, findings, faulty
            )
            for rank in self._suspicion.firm_suspects():
                self._order_test.forget(rank)  # Its finding would outlast the fault.
            self._publish_own(step, sights[self.voters.own], reductions)
            if self._log:
                self._log_step(self._log, step, sights, reports)
                for owner, ranks in (healed for report in reports for healed in report.healed):
                    self._log.write("healed", step=step, owner=owner, ranks=ranks)
            self._rule = reports[0].rule
            suspects = self._suspicion.suspects()
            due = self._alterations.observe(sights, reports, buckets, suspects, self._names)
            for event, level, said in (*due, *self._filter_notices.observe(reports)):
                self._announce(event, step, said, "", level)
            self._tell(step)
            self._count_lasting()
            for equal in self._equal_gradients.observe(reports):
                self._report_equal(step, equal)
            for listener in self._job.after_step:
                unconfirmed = self._unconfirmed_suspects()
                listener(self._job, step, {(each.rank, each.suspect_since) for each in unconfirmed})

    def _log_step(
        self, log: RunLog, step: int, sights: Sequence[Sight], reports: Sequence[Reported]
    ) -> None:
        if not self._has_started:
            self._start(log, reports[0].rule, reports[0].enforced)
        before, self._logged_metrics = self._logged_metrics, self._health.metrics()
        is_due = before != self._logged_metrics or step % _METRICS_PERIOD == 0
        more = {"metrics": self._logged_metrics} if is_due else {}
        left = self.voters.left()
        lost = {"lost": sorted({*range(len(sights))} - {*left})} if len(left) < len(sights) else {}
        log.step(step, sights, reports, **more, **lost)

    def _start(self, log: RunLog, rule: str, enforced: bool) -> None:
        self._has_started = True
        machines, kind, devices = self.voters.machines, self.voters.kind, self.voters.devices
        log.start(rule, self.policy, self.limits, machines, kind, enforced, devices)
        self._health.repeat_verdicts()

    def _take_over_log(self, step: int, report: Reported) -> None:
        """Continues the lost rank's file, or starts one if this host does not share it."""
        path = self._spare_log
        assert path is not None
        try:
            is_shared = path.exists() and path.stat().st_size and path.stat().st_mtime > self._began
            self._log = RunLog(path)
        except OSError as error:  # a log error must not end the training
            if is_interrupt(error):
                raise
            if not self._has_failed_to_open:
                _logger.warning("%s cannot be written, which is tried again: %s", path, error)
            self._has_failed_to_open = True
            return
        self._spare_log, self._has_started = None, bool(self._rule and is_shared)
        if self._has_started:
            self._health.repeat_verdicts()
        else:
            self._start(self._log, report.rule, report.enforced)
        for record in self._reported.values():
            # The lost rank has not logged its last step.
            if not is_shared or record.suspect_since == step - 1:
                said = f"{record} {record.reason}"
                self._log.write("suspect", step=record.suspect_since, said=said, **asdict(record))

    def _publish_own(self, step: int, own: Sight, reductions: Sequence[Reduction]) -> None:
        """Publishes what only this rank knows, before this rank waits for any other's report."""
        # A GPU can locate the values only in steps that begin after it has read a bad one.
        if not own.finite and (found := [one.own for one in reductions if one.own]):
            self._self_reports.give(_NOT_FINITE, found[0])
        if self._suspicion.since(self.voters.own) == step:
            worst = max(reductions, key=lambda one: badness(see(one.report)[self.voters.own]))
            is_known = not own.zero and self.voters.own in self._suspicion.firm_suspects()
            parameter = worst.deviating_parameter if is_known else ""
            self._self_reports.give(f"deviation/{step}", SelfReport(parameter))

    def _tell(self, step: int) -> None:
        """Reports each new suspect once, and logs the ranks that are no longer suspects."""
        suspects = self._suspicion.suspects()
        for rank in sorted(self._reported.keys() - suspects):
            del self._reported[rank]
            if self._log:
                self._log.write("well", step=step, rank=rank)
        for rank in suspects:
            told = self._reported.get(rank)
            if told and told.suspect_since == self._suspicion.since(rank):
                continue
            record, cause = self._record(rank, _PATIENCE), self._suspicion.cause(rank)
            why = (
                self._suspicion.finding(rank)
                if cause == "order"
                else reason_for(cause, record, self.limits)
            )
            self._reported[rank] = record = replace(record, reason=why)
            said = f"{record} {why}{self._consequence(record)}"
            if not record.enforced:
                said += f"; {not_enforced(self._rule, self._suspicion.sight(rank))}"
            self._announce("suspect", step, said, **asdict(record))
            if self._on_suspect:
                self._call_back(self._on_suspect, record)

    def _announce(
        self,
        event: str,
        step: int,
        said: str,
        advice: str = "",
        level: int = logging.WARNING,
        /,
        **more: Any,
    ) -> None:
        """Logs a message on one rank, and writes it to the run log without `advice`."""
        if self.voters.speaks():
            _logger.log(level, "step %d: %s", step, said + advice)
        if self._log:
            self._log.write(event, step=step, said=said, **more)

    def _report_equal(self, step: int, ranks: Sequence[int]) -> None:
        """Reports ranks with equal gradients, which usually indicate equal data, not a fault."""
        times = self._equal_gradients.streak(ranks)
        said = f"{self._names(ranks)} have sent the same gradient {times} times in a row"
        self._announce("equal", step, said, ": do they read the same data?", ranks=ranks)

    def _count_lasting(self) -> None:
        """Checks whether more ranks are lasting outliers than the rule tolerates.

        It runs for each step: when several are read at once, the last may no longer show the
        excess.
        """
        if self.policy != "warn" or self._excess:
            return
        bad = {rank: lasting_reason(spell) for rank, spell in self._suspicion.lasting().items()}
        n = len(self.voters.machines)
        if not (bad and len(bad) > self._tolerated() and protects(self._rule, n)):
            self._warned.clear()
        elif not bad.keys() <= self._warned:
            self._exceed(self._suspicion.next_step - 1, bad)

    def _exceed(self, step: int, bad: Mapping[int, str]) -> None:
        ranks = sorted(bad)
        evidence = [f"{self._record(rank)} {bad[rank]}" for rank in ranks]
        said = (
            f"{len(ranks)} {self.voters.kind}s are suspects, and {self._rule} tolerates "
            f"{self._tolerated()}: {'; '.join(evidence)}"
        )
        if self._on_exceed == "raise":
            way_on = 'To train on, add on_exceed="warn" to byzccl.watch(robust, ...) on every rank'
            self._excess = f"step {step}: {said}. {way_on}", ranks
        else:
            self._warned.update(ranks)
            if self.voters.speaks():
                _logger.warning("step %d: %s. The training continues", step, said)
        if self._log:
            self._log.write("exceeded", step=step, said=said, ranks=ranks, evidence=evidence)

    def _act(self) -> None:
        """Applies the policy. All ranks have seen the same steps, so they act alike."""
        suspects = set(self._suspicion.firm_suspects())
        if not suspects:
            return
        bad = (suspects | self._ignored) & set(self.voters.left())
        if len(bad) > self._tolerated():
            told = {
                rank: f"{r.reason} (step {r.suspect_since})" for rank, r in self._reported.items()
            }
            why = {rank: told.get(rank, "is ignored from earlier on") for rank in bad}
            self._exceed(self._suspicion.next_step - 1, why)
            return
        if self.policy == "raise" and not suspects <= self._raised:
            new = suspects - self._raised
            self._raised |= new
            raise SuspectError(f"bad gradients of {self._names(new)}", sorted(new))
        if self.policy == "ignore" and not suspects <= self._ignored:
            ignored = self._ignored | suspects
            self.source.ignore(sorted(ignored))
            self._ignored = ignored

    def _consequence(self, record: RankRecord) -> str:
        if record.only_warns:
            return "; it is faulty, or its data differ"
        suspects = self._suspicion.firm_suspects()
        if len(suspects) > self._tolerated():
            return f"; {len(suspects)} are suspects now, and {self._rule} tolerates less"
        return "; its gradient is ignored until it is released" if self.policy == "ignore" else ""

    def _tolerated(self) -> int:
        return tolerated(self._rule, len(self.voters.machines))

    def _names(self, ranks: Iterable[int]) -> str:
        return ", ".join(str(self._record(rank)) for rank in sorted(ranks))

    def _record(self, rank: int, seconds: float = 0.0) -> RankRecord:
        record = self._suspicion.record(rank, self.voters.machines[rank], rank in self._ignored)
        if rank in self._reported:
            record = replace(record, reason=self._reported[rank].reason)
        if verdicts := list(filter(None, map(self._health.verdict, self.voters.ranks_of(rank)))):
            worst = max(verdicts, key=lambda each: (each.outcome == "device", each.step))
            record = replace(record, verdict=worst.outcome)
        witness = rank
        if self.voters.members:
            if record.member is None:
                return record
            witness = record.member
            record = replace(record, **self.voters.members[witness]._asdict())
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
