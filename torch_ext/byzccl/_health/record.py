# SPDX-License-Identifier: MIT
"""The record of each rank's health, to which all checks write, and from which all outputs read."""

from __future__ import annotations

import logging
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import torch

from byzccl._health.exclude_file import ExcludeFile
from byzccl._health.log_file import LogFile
from byzccl._health.may_differ import Declaration
from byzccl._health.save_warning import before_save
from byzccl._health.saved import Saved
from byzccl._health.settings import Settings
from byzccl._health.verdict import (
    NO_RANK,
    SELFTEST,
    Finding,
    Verdict,
    WrongCollective,
    advice,
    caveat,
    unit,
)
from byzccl._torch.dcp_planner import allow_missing_state
from byzccl._torch.optim import has_shards, is_zero_redundancy
from byzccl.errors import CollectiveError, FaultyDeviceError, InvalidArgument
from byzccl.machine import Machine, is_unknown_node

_logger = logging.getLogger("byzccl")

_ERRORS = ("transient", "device")
_KEPT_TIMES = 128
"""The times of this many checks are kept, besides those that may become the last clean one."""


class Ranks(NamedTuple):
    """The processes that check each other. A rank is an index into these."""

    machines: Sequence[Machine]
    job_ranks: Sequence[int]
    own: int
    lowest: Callable[[], int] = lambda: 0
    """Returns the lowest rank that is not lost."""

    def speaks(self) -> bool:
        """Returns whether this process warns and writes files for all."""
        return self.own == self.lowest()

    def name(self, ranks: Sequence[int]) -> str:
        if len(ranks) == len(self.machines) > 1:
            return "all ranks"
        shown = ", ".join(f"rank {self.job_ranks[k]} ({self.machines[k]})" for k in ranks[:4])
        return shown + (f" and {len(ranks) - 4} more" if len(ranks) > 4 else "")


class Owner(Protocol):
    """The watch of a record. It has the run log, and a row for each voter."""

    def _write(self, event: str, **content: Any) -> None: ...
    def _row(self, rank: int) -> int: ...
    def _leave_out(self, row: int) -> bool: ...
    def _count_again(self, row: int) -> None: ...
    def _metrics(self) -> dict[str, int]: ...
    def _reductions_per_update(self) -> int: ...


class Replicas(Protocol):
    """Compares and heals the replicas of a model. Its ranks are those of the record."""

    def has_sharded_optimizer(self) -> bool: ...

    def report(self, step: int, may_differ: Sequence[Declaration]) -> str:
        """Returns this rank's checksums. Waits for the device."""

    def merge(self, health: Health, reports: Mapping[int, str]) -> str:
        """Returns the outcome of the vote. It changes nothing, so any rank can do it for all."""

    def apply(self, health: Health, step: int, outcome: str) -> bool:
        """Records an outcome, and returns whether the replicas are equal within rounding."""

    def summary(self) -> str:
        """Returns a clause that says what the last check has compared."""

    def heal(self, health: Health, step: int, has_met: bool = False) -> None:
        """Repairs what apply() has found. `has_met` if all ranks are known to make this call."""


class Health:
    """All ranks give it the same findings at the same step, so they act alike."""

    def __init__(
        self,
        ranks: Ranks,
        settings: Settings = Settings(),  # noqa: B008
        log: str | os.PathLike[str] | None = None,
    ) -> None:
        """`log` is for a record without a watch. Raises OSError if it cannot be opened."""
        self.ranks = ranks
        self.owner: Callable[[], Owner | None] = lambda: None
        self.model: Callable[[], torch.nn.Module | None] = lambda: None
        self.optimizers: Collection[torch.optim.Optimizer] = ()
        """They stand for the model if none is known."""
        self.replicas: Replicas | None = None
        self.has_shards = False
        """Whether ranks update parameters that others use."""
        self.last_clean_step: int | None = None
        self._equal_step: int | None = None
        """That of the last comparison of the replicas, if it has found them equal."""
        self.unseen = ""
        """What some checks have not seen, such as "CUDA graph replays"."""
        self.resumptions = 0
        """Grows when a state is loaded or the ranks change. A check is then due at once."""
        self.releases: Counter[int] = Counter()
        """How often each job rank was released. A check then forgets its errors."""
        self._verdicts: dict[int, tuple[Verdict, str]] = {}
        """By job rank: the last verdict that was not "healthy", with its warning."""
        self._left_out: set[int | None] = set()
        """The job ranks whose verdict "device" has left their gradient out."""
        self._times: dict[int, float] = {}
        self._wrong_since: int | None = None
        """The first step with a wrong collective, also before a restart. No later one is clean."""
        self._collective: tuple[Verdict, str] | None = None
        self._collective_recurs = False
        self._has_stopped = False
        self._clean_before: dict[int, int | None] = {}
        """By job rank: `last_clean_step` at its first error."""
        self._earlier: dict[Machine, int] = {}
        """The devices that were confirmed before a restart, with the step."""
        self._logged: dict[Machine, int] = {}
        """Those of the log's earlier runs. Only its writer knows them, so checkpoints lack them."""
        self._recalled: set[Machine] = set()
        self._uncalled: list[Verdict] = []
        self._files: dict[Path, ExcludeFile] = {}
        self._counts = dict.fromkeys(
            ("checks", "missed_checks", "damaged_replicas", "wrong_collectives"), 0
        )
        self._checked: int | None = None
        self._misses = 0
        self._why_missed = ""
        self._damaged: Collection[int] = ()
        self._differs = False
        self._differences: set[str] = set()
        self._has_warned_of_save = False
        self._ends: set[str] = set()
        self._log = LogFile(log) if log is not None and ranks.speaks() else None
        if self._log:
            self.recall(self._log)
            machines = [machine._asdict() for machine in ranks.machines]
            self._log.write(
                "start", rule="", policy="warn", kind="rank", ranks=machines,
                verify_every=settings.verify_every,
            )  # fmt: skip
        self.configure(settings)

    def configure(self, settings: Settings) -> None:
        """Takes other settings, and warns if the exclude file lists a host of this job."""
        self.settings = settings
        if (path := settings.exclude_file) is None or not self.ranks.speaks():
            return
        if is_unknown_node():
            _logger.warning(
                "%s would get the names of pods: set BYZCCL_NODE_NAME from spec.nodeName", path
            )
        hosts = ExcludeFile(path).hosts().intersection(each.host for each in self.ranks.machines)
        if hosts:
            names = ", ".join(sorted(hosts))
            _logger.warning("%s is still in this job, although %s lists it as faulty", names, path)

    @property
    def last_clean_time(self) -> float | None:
        """A checkpoint that was saved before this Unix time has at most `last_clean_step` steps."""
        clean = -1 if self.last_clean_step is None else self.last_clean_step
        return max((time for step, time in self._times.items() if step <= clean), default=None)

    def note_time(self, step: int, time: float) -> None:
        """Takes a Unix time before the update of a checked step, ahead of that check's results."""
        self._times[step] = time
        needed = {self.last_clean_step, *self._clean_before.values()}
        for old in set(list(self._times)[:-_KEPT_TIMES]) - needed:
            del self._times[old]

    def verdict(self, rank: int) -> Verdict | None:
        """Returns the rank's last verdict that was not "healthy". "device" stays until released."""
        found = self._verdicts.get(self.ranks.job_ranks[rank])
        return found[0] if found else None

    def is_faulty(self, rank: int) -> bool:
        return (verdict := self.verdict(rank)) is not None and verdict.outcome == "device"

    def verdicts(self) -> tuple[Verdict, ...]:
        """Returns verdict() of all ranks that have one, and then that on a wrong collective."""
        of_ranks = tuple(self._verdicts[rank][0] for rank in sorted(self._verdicts))
        return (*of_ranks, self._collective[0]) if self._collective else of_ranks

    def faulty(self) -> tuple[Verdict, ...]:
        return tuple(each for each in self.verdicts() if each.outcome == "device")

    def release(self, rank: int) -> None:
        job_rank = self.ranks.job_ranks[rank]
        # Nothing names a rank outside of this record. The next check restores its verdict.
        for other in self._verdicts.keys() - set(self.ranks.job_ranks):
            del self._verdicts[other]
        self.releases[job_rank] += 1
        self._verdicts.pop(job_rank, None)
        self._clean_before.pop(job_rank, None)
        self._earlier.pop(self.ranks.machines[rank], None)
        self._logged.pop(self.ranks.machines[rank], None)
        self._uncalled = [each for each in self._uncalled if each.job_rank != job_rank]

    def release_collective(self) -> bool:
        """Lets the job go on, without clean steps. Returns whether a collective was ever wrong."""
        self._collective, self._collective_recurs = None, False
        return self._wrong_since is not None

    def note_collective(self, wrong: WrongCollective) -> None:
        """Records a wrong collective, ahead of its check. It warns once, and once if it recurs."""
        self._counts["wrong_collectives"] += 1
        if self._wrong_since is None:
            self._wrong_since = wrong.step
            before_save(self.model(), self.optimizers, self._warn_of_save)
        verdict = Verdict(
            wrong.step, NO_RANK, "", "", "collective", wrong.reason, "", NO_RANK, wrong.name,
            self.last_clean_step, self.last_clean_time, tuple(wrong.job_ranks),
        )  # fmt: skip
        said = ""
        if self._collective is None or (wrong.recurs and not self._collective_recurs):
            said = (
                f'the verdict is "collective"{" again" * wrong.recurs}: {wrong.reason}. No device '
                f"is blamed, and no later step is clean. {SELFTEST}. {self._advice()}"
            )
            self._collective, self._collective_recurs = (verdict, said), wrong.recurs
            if self.ranks.speaks():
                _logger.warning("step %d: %s", wrong.step, said)
        self.write(
            "collective", said=said, **asdict(verdict), group=wrong.group, dtype=wrong.dtype,
            elements=wrong.elements, recurs=wrong.recurs, reductions=self._reductions(),
        )  # fmt: skip

    def publish(
        self,
        step: int,
        findings: Mapping[int, Finding],
        subjects: Collection[int] = (),
        among: Ranks | None = None,
        has_passed: bool = False,
    ) -> list[Verdict]:
        """Records a check. Returns the verdicts on `subjects`, and those on others that are news.

        It runs no code of the user, which act() does. `among` are the ranks that `findings`
        numbers, if they are more than those of this record. With `has_passed`, the findings only
        explain suspects.
        """
        among, news = among or self.ranks, defaultdict[Finding, list[int]](list)
        for rank in [*subjects, *(rank for rank in sorted(findings) if rank not in subjects)]:
            finding, job_rank = findings[rank], among.job_ranks[rank]
            if finding.outcome == "software" and finding.operator and self.is_faulty(rank):
                self._retract(step, rank)
            if finding.outcome in _ERRORS:
                before = self._clean_before.setdefault(job_rank, self.last_clean_step)
                # The checks that it has passed since its first error prove nothing.
                if finding.outcome == "device" and self.last_clean_step is not None:
                    self.last_clean_step = before and min(before, self.last_clean_step)
            is_notable = finding.outcome != "healthy" and not finding.is_quiet
            is_new = self._outcome(job_rank) not in (finding.outcome, "device")
            if rank in subjects or (is_notable and is_new):
                news[finding].append(rank)
        verdicts = [each for item in news.items() for each in self._announce(step, *item, among)]
        if has_passed:
            self.passed(step)
        elif outcomes := {finding.outcome for finding in findings.values()} - {"healthy"}:
            self.note_check(step, passed=False, inconclusive=outcomes <= {"inconclusive", "data"})
        return verdicts

    def _retract(self, step: int, rank: int) -> None:
        """A kernel with a bug may fail on one rank long before it does on the others."""
        verdict, _ = self._verdicts.pop(self.ranks.job_ranks[rank])
        self._uncalled = [each for each in self._uncalled if each != verdict]
        row = self._row(verdict)
        if row is not None and row not in map(self._row, self.faulty()):
            if (owner := self.owner()) is not None:
                owner._count_again(row)
            self.write("released", step=step, rank=row)
        if self.ranks.speaks():
            _logger.warning(
                "step %d: %s is not faulty after all, so remove it from any exclude file",
                step,
                self.ranks.name([rank]),
            )

    def _advice(self, has_device: bool = False) -> str:
        step, time = self.last_clean_step, self.last_clean_time
        remarks = unit(step, self._reductions()) + caveat(self.unseen)
        return advice(step, time, has_device=has_device) + remarks

    def _reductions(self) -> int:
        return 0 if (owner := self.owner()) is None else owner._reductions_per_update()

    def _outcome(self, job_rank: int) -> str:
        return self._verdicts[job_rank][0].outcome if job_rank in self._verdicts else ""

    def verdict_of(self, step: int, rank: int, finding: Finding, among: Ranks) -> Verdict:
        return Verdict(
            step, rank, *among.machines[rank], *finding[:3], among.job_ranks[rank],
            finding.operator, self.last_clean_step, self.last_clean_time,
        )  # fmt: skip

    def _announce(
        self, step: int, finding: Finding, ranks: Sequence[int], among: Ranks
    ) -> list[Verdict]:
        verdicts = [self.verdict_of(step, rank, finding, among) for rank in ranks]
        said = f'the verdict on {among.name(ranks)} is "{finding.outcome}": {finding.reason}'
        if finding.outcome == "device":
            self.has_shards |= self.replicas is not None and self.replicas.has_sharded_optimizer()
            self.has_shards |= any(
                is_zero_redundancy(each) or has_shards(each) for each in self.optimizers
            )
            said += self._leave_out(verdicts)
            if self.has_shards:
                said += "; it still owns a shard of the parameters, and can destroy the model"
            if self.model() is None:  # Its state_dict() cannot warn.
                said += "; what it saves from now on may be damaged"
            said += f". {self._advice(has_device=True)}"
            if among.own in ranks or self.has_shards:
                before_save(self.model(), self.optimizers, self._warn_of_save)
        for verdict in verdicts:
            job_rank = among.job_ranks[verdict.rank]
            if finding.outcome != "healthy" and self._outcome(job_rank) != "device":
                self._verdicts[job_rank] = verdict, said
                self._uncalled += [verdict] * (finding.outcome == "device")
            self._write_verdict(verdict, said)
        self.exclude(verdicts, self.settings.exclude_file)
        if among.speaks():
            is_quiet = finding.outcome == "healthy" or finding.is_quiet
            _logger.log(logging.INFO if is_quiet else logging.WARNING, "step %d: %s", step, said)
        return verdicts

    def _row(self, verdict: Verdict) -> int | None:
        """Returns the row of the run log; None for a rank outside of this record."""
        if verdict.job_rank not in self.ranks.job_ranks:
            return None
        rank, owner = self.ranks.job_ranks.index(verdict.job_rank), self.owner()
        return rank if owner is None else owner._row(rank)

    def _leave_out(self, verdicts: Sequence[Verdict]) -> str:
        """Returns the clause of the warning that says whether that was possible."""
        if not self.settings.enforces or (owner := self.owner()) is None:
            return ""
        for verdict in verdicts:
            self._left_out.discard(verdict.job_rank)
            if (row := self._row(verdict)) is not None and owner._leave_out(row):
                self._left_out.add(verdict.job_rank)
        if all(verdict.job_rank in self._left_out for verdict in verdicts):
            return "; its gradient no longer counts"
        return "; its gradient still counts, because the rule can leave out no more ranks"

    def _write_verdict(self, verdict: Verdict, said: str) -> None:
        if (row := self._row(verdict)) is not None:
            left_out = verdict.outcome == "device" and verdict.job_rank in self._left_out
            self.write(
                "verdict", said=said, **asdict(verdict), row=row, left_out=left_out,
                owns_shard=self.has_shards, reductions=self._reductions(),
            )  # fmt: skip

    def repeat_verdicts(self) -> None:
        """Writes the current verdicts to a run log that has begun after them."""
        for verdict, said in self._verdicts.values():
            self._write_verdict(verdict, said)
        if self._collective:
            self.write("collective", said=self._collective[1], **asdict(self._collective[0]))

    def exclude(self, verdicts: Sequence[Verdict], path: Path | None) -> None:
        """Adds the hosts of the faulty devices among `verdicts` to an exclude file."""
        if path is not None:
            file = self._files.setdefault(path, ExcludeFile(path))
            file.pending.update(each.host for each in verdicts if each.outcome == "device")
            self.flush()

    def note_replicas(
        self, step: int, is_equal: bool, damaged: Mapping[int, str], heals: bool
    ) -> None:
        """Records a comparison. `damaged` has each rank's warning, given once while it lasts."""
        self._counts["damaged_replicas"] += len(damaged)
        for rank in sorted(damaged.keys() - self._damaged):
            self._clean_before.setdefault(self.ranks.job_ranks[rank], self.last_clean_step)
            said = damaged[rank] + f". {self._advice()}" * (not heals)
            if self.ranks.speaks():
                _logger.warning("step %d: %s", step, said)
            row = rank if (owner := self.owner()) is None else owner._row(rank)
            self.write("damaged", step=step, said=said, rank=row, heals=heals)
        self._damaged, self._differs = set(damaged), not is_equal
        self._equal_step = step if is_equal else None
        if not is_equal:
            self.note_check(step, passed=False)

    def note_healed(self, step: int, rank: int, place: str) -> None:
        """Records a repair by check_replicas(), which has given its own warning."""
        self._counts["damaged_replicas"] += 1
        self._clean_before.setdefault(self.ranks.job_ranks[rank], self.last_clean_step)
        said = f"check_replicas() has healed {place} on {self.ranks.name([rank])}"
        row = rank if (owner := self.owner()) is None else owner._row(rank)
        self.write("damaged", step=step, said=said, rank=row, heals=True)

    def note_uncompared(self, step: int, reason: str) -> None:
        """No step is clean until the replicas have been compared again."""
        self._equal_step = None
        self.missed(step, f"the replicas could not be compared: {reason}")

    def note_difference(self, step: int, event: str, said: str) -> None:
        """Says once what a comparison has found besides damage."""
        if said not in self._differences:
            self._differences.add(said)
            if event in ("tie", "differs"):
                said += f". If it is a fault: {self._advice()}"
            if self.ranks.speaks():
                _logger.warning("step %d: %s", step, said)
            self.write(event, step=step, said=said)

    def _warn_of_save(self) -> None:
        own = self.ranks.own
        is_affected = self.is_faulty(own) or (self.has_shards and self.ranks.speaks())
        has_device = is_affected and bool(self.faulty())
        is_wrong = self._wrong_since is not None and self.ranks.speaks()
        if (has_device or is_wrong) and not self._has_warned_of_save:
            self._has_warned_of_save = True
            _logger.warning(
                "the checkpoint that %s is saving may be damaged, because it has values from a "
                "%s. Keep the older ones. %s",
                self.ranks.name([own]),
                "faulty device" if has_device else "wrong collective",
                self._advice(has_device),
            )

    def passed(self, step: int) -> None:
        """Records that every rank has passed a check. A faulty device may do so by chance."""
        is_clean = self._wrong_since is None and not (self.faulty() or self._differs)
        equal = step if self.replicas is None or len(self.ranks.machines) == 1 else self._equal_step
        if is_clean:
            if equal is None:  # The check is on record as missed.
                return
            self.last_clean_step = min(step, equal)
        self.note_check(step, is_clean)

    def note_check(self, step: int, passed: bool, inconclusive: bool = False) -> None:
        """Counts and logs a check. `inconclusive` if it has neither passed nor found an error."""
        if self._misses and self.ranks.speaks():
            _logger.info("step %d: the devices are checked again", step)
        self._counts["checks"] += step != self._checked
        self._checked, self._misses = step, 0
        saved = self.saved()
        saved = saved._replace(faulty=self._logged | saved.faulty)
        facts = saved.write() | ({"unseen": self.unseen} if self.unseen else {})
        self.write(
            "check",
            step=step,
            passed=passed,
            inconclusive=inconclusive,
            **facts,
            metrics=self.metrics(),
        )

    def missed(self, step: int, reason: str) -> None:
        """Records that a check did not run. It warns of a new cause, and of the 10th, 100th, ..."""
        self._counts["missed_checks"] += 1
        self._misses += 1
        what = "a check was" if self._misses == 1 else f"{self._misses} checks in a row were"
        said = f"{what} missed, because {reason}"
        is_first = self._misses == 1 and reason != self._why_missed
        self._why_missed, total = reason, self._counts["missed_checks"]
        if (is_first or str(total).rstrip("0") == "1") and self.ranks.speaks():
            _logger.warning("step %d: %s. Later ones are still tried", step, said)
        self.write("missed", step=step, said=said, metrics=self.metrics())

    def ended(self, step: int, said: str, is_local: bool = False) -> None:
        """Records that one kind of check has ended. `is_local` if no other rank may know of it."""
        if said not in self._ends:
            self._ends.add(said)
            if is_local or self.ranks.speaks():
                _logger.warning("%s", said)
            self.write("ended", step=step, said=said, metrics=self.metrics())

    def write(self, event: str, **content: Any) -> None:
        """Writes an entry to the run log, if this process has one."""
        if (owner := self.owner()) is not None:
            owner._write(event, **content)
        elif self._log:
            self._log.write(event, **content)

    def flush(self) -> None:
        """Repeats failed writes. All ranks keep the hosts, in case those below them are lost."""
        for file in self._files.values():
            if file.pending and self.ranks.speaks():
                file.flush()
        if self._log:
            self._log.flush()

    def act(self) -> None:
        """Applies `on_fault`. Call it on all ranks before each step. Raises FaultyDeviceError.

        A function gets only confirmed devices, because it may drain a host or leave out a rank.
        """
        self.flush()
        on_fault, self._has_warned_of_save = self.settings.on_fault, False
        while callable(on_fault) and self._uncalled:
            on_fault(self._uncalled.pop(0))
        error = self._error() if on_fault == "raise" else None
        was_stopped, self._has_stopped = self._has_stopped, error is not None
        if error is not None:
            if not was_stopped:
                last = max(error.verdicts, key=lambda each: each.step)
                self.write("stopped", step=last.step, outcome=last.outcome)
            raise error

    def _error(self) -> FaultyDeviceError | None:
        kind = FaultyDeviceError
        causes = [each for _, each in sorted(self._verdicts.items()) if each[0].outcome == "device"]
        if not causes and self._collective and self._collective_recurs:
            kind, causes = CollectiveError, [self._collective]
        if not causes:
            return None
        lines = dict.fromkeys(f"step {verdict.step}: {said}" for verdict, said in causes)
        verdicts = [verdict for verdict, _ in causes]
        return kind("\n".join(lines), verdicts, self.last_clean_step, self.last_clean_time)

    def metrics(self) -> dict[str, float]:
        outcomes, owner = Counter(each.outcome for each in self.verdicts()), self.owner()
        values = {
            "faulty_devices": outcomes["device"],
            "transient_devices": outcomes["transient"],
            "last_clean_step": -1 if self.last_clean_step is None else self.last_clean_step,
            **self._counts,
            "checks_ended": bool(self._ends),
            **({} if owner is None else owner._metrics()),
        }
        return {f"byzccl/{name}": float(value) for name, value in values.items()}

    def saved(self) -> Saved:
        faulty = {Machine(each.host, each.gpu): each.step for each in self.faulty()}
        return Saved(
            self.last_clean_step, self._earlier | faulty, self.last_clean_time, self._wrong_since
        )

    def state_dict(self) -> dict[str, Any]:
        allow_missing_state()
        self._warn_of_save()
        return self.saved().write()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Takes a state of any number of ranks. Verdicts stay. Raises InvalidArgument."""
        saved = Saved.read(state)
        clean = saved.last_clean_step
        late = [str(each) for each, step in saved.faulty.items() if clean is None or step > clean]
        if late and self.ranks.speaks():
            _logger.warning(
                "this checkpoint may be damaged, because it was saved after a device of %s was "
                "confirmed as faulty. %s",
                ", ".join(late),
                advice(clean, saved.last_clean_time),
            )
        if saved.wrong_collective_step is not None and self.ranks.speaks():
            _logger.warning(
                "this checkpoint may be damaged, because it was saved after a collective was wrong "
                "at step %d, so no step of this run is clean. %s",
                saved.wrong_collective_step,
                advice(clean, saved.last_clean_time, has_device=False),
            )
        self.resume(saved)

    def regroup(self, ranks: Ranks) -> None:
        """Continues among other processes, as a restarted job would."""
        saved, self.ranks = self.saved(), ranks
        self._verdicts, self._clean_before = {}, {}
        self.release_collective()
        self.resume(saved)
        self.configure(self.settings)

    def take_clean_step(self, saved: Saved) -> None:
        """Takes the last clean step with its time. A wrong collective of this run stays."""
        step, time = saved.last_clean_step, saved.last_clean_time
        self.last_clean_step = step
        self._times = {} if step is None or time is None else {step: time}
        if self._wrong_since is None:
            self._wrong_since = saved.wrong_collective_step

    def resume(self, saved: Saved) -> None:
        self.take_clean_step(saved)
        self._checked = None
        self._equal_step, self._differs = None, False
        self._earlier |= saved.faulty
        self.resumptions += 1
        self._warn_of_present(saved.faulty)

    def recall(self, log: LogFile) -> None:
        """Warns of the faulty devices of the log's runs, which a clean checkpoint predates."""
        if not self._counts["checks"]:
            with suppress(InvalidArgument):
                self._logged = Saved.read(log.last("check")).faulty
            self._warn_of_present(self._logged)

    def _warn_of_present(self, faulty: Mapping[Machine, int]) -> None:
        for machine in sorted(faulty.keys() - self._recalled):
            ranks = [rank for rank, each in enumerate(self.ranks.machines) if each == machine]
            if ranks and self.ranks.speaks():
                self._recalled.add(machine)
                _logger.warning(
                    "%s was confirmed as faulty at step %d, and is still in this job, running %s",
                    machine,
                    faulty[machine],
                    self.ranks.name(ranks),
                )

    def close(self) -> None:
        self.flush()
        if self._log:
            self._log.close()
