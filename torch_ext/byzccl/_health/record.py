# SPDX-License-Identifier: MIT
"""The record of a job's health, from which its last clean step follows. It does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from byzccl._health.advice import Moment, RareFault
from byzccl._health.findings import Failed, NotCovered, Passed
from byzccl._health.saved import Saved
from byzccl._health.verdict import NO_RANK, Verdict
from byzccl._inputs.defaults import RAISING
from byzccl.machine import Machine

_KEPT = 128
"""The moments of this many checks are kept."""


def listed(ranks: Collection[int]) -> str:
    """Names ranks of which only the numbers are known."""
    shown = ", ".join(map(str, sorted(ranks)[:8])) + f" and {len(ranks) - 8} more" * (
        len(ranks) > 8
    )
    return f"rank{'s' * (len(ranks) > 1)} {shown}"


class Ranks(NamedTuple):
    """The processes that check each other. A rank is an index into these."""

    machines: Sequence[Machine]
    job_ranks: Sequence[int]
    own: int
    lowest: Callable[[], int] = lambda: 0
    """Returns the lowest rank that is not lost."""
    per_row: int = 1
    """How many ranks share a vote, and thus a row of the run log."""
    subgroups: int = 1
    """Row r is in the subgroup r % subgroups, and only that one sees its outliers."""

    def speaks(self) -> bool:
        """Returns whether this process warns and writes files for all."""
        return self.own == self.lowest()

    def speaks_for_subgroup(self) -> bool:
        """Returns whether this is the first process of a subgroup in which none speaks()."""
        return self.own % self.per_row == 0 and 0 < self.own // self.per_row < self.subgroups

    def name(self, ranks: Sequence[int]) -> str:
        if len(ranks) == len(self.machines) > 1:
            return "all ranks"
        shown = ", ".join(f"rank {self.job_ranks[k]} ({self.machines[k]})" for k in ranks[:4])
        return shown + (f" and {len(ranks) - 4} more" if len(ranks) > 4 else "")

    def row_of(self, job_rank: int | None) -> int | None:
        """Returns None for a process that is not one of these."""
        if job_rank not in self.job_ranks:
            return None
        return self.job_ranks.index(job_rank) // self.per_row


class Standing(NamedTuple):
    """A verdict that holds, with its message."""

    verdict: Verdict
    code: str
    said: str
    stops: bool
    """Whether `on_fault="raise"` stops the job for it."""
    is_damage: bool = False
    """Whether only a checkpoint can help, so that "raise_if_damaged" stops the job too."""


class Record:
    """Only the monitor changes it. It is the same on all ranks."""

    def __init__(self) -> None:
        self.standing: dict[int, Standing] = {}
        """By job rank, or NO_RANK for a collective: the last verdict that was not "healthy"."""
        self.damage: dict[str, Standing] = {}
        """By source: the damage that it has found, until it passes or a state is loaded."""
        self.wrong_since: int | None = None
        """The first step with a wrong collective, also before a restart. No later one is clean."""
        self.resumptions = 0
        """Grows when a state is loaded or the ranks change. A check is then due at once."""
        self.releases: Counter[int] = Counter()
        """How often each job rank was released. A check then forgets its errors."""
        self._evidence: dict[str, Passed | Failed | NotCovered] = {}
        """The last finding of each source."""
        self._gaps: dict[tuple[str, str], str] = {}
        """What is not covered, by source and key."""
        self._limits: Sequence[Moment | None] = ()
        self._trials = 0, 0
        """The verified steps with an error, and all of them."""
        self._trials_before: dict[int, tuple[int, int]] = {}
        """By job rank, or NO_RANK: those up to its first error."""
        self._rates: dict[int, tuple[int, int]] = {}
        """Those between the first error and the confirmation."""
        self._moments: dict[int, Moment] = {}
        self._clean: list[Moment] = []
        self._clean_before: dict[int, Moment | None] = {}
        """By job rank: the last clean step at its first error."""
        self.earlier: dict[Machine, int] = {}
        """The devices that were confirmed before a restart, with the step."""

    @property
    def own_clean(self) -> Moment | None:
        """The last clean step, if these ranks were the whole job."""
        return self._clean[-1] if self._clean else None

    @property
    def clean(self) -> Moment | None:
        """The job's last clean step."""
        clean = self.own_clean
        for limit in self._limits:
            if clean is None or limit is None:
                return None
            if clean.is_after(limit):
                clean = next((x for x in reversed(self._clean) if not x.is_after(limit)), limit)
        return clean

    @property
    def not_covered(self) -> tuple[str, ...]:
        return self.not_covered_without("")

    def not_covered_without(self, source: str) -> tuple[str, ...]:
        return tuple({what: 0 for (name, _), what in self._gaps.items() if what and name != source})

    def evidence_of(self, source: str) -> Passed | Failed | NotCovered | None:
        """Returns the last finding of a source."""
        return self._evidence.get(source)

    def failing(self) -> list[str]:
        return [source for source, last in self._evidence.items() if isinstance(last, Failed)]

    def conclude(self, required: Collection[str]) -> type[Passed | Failed | NotCovered]:
        """Ends a check. A step is clean if no source fails, and all `required` ones have passed."""
        # A faulty device may pass by chance.
        if self.failing() or self.wrong_since is not None or self.faulty():
            return Failed
        steps = [x.step for x in map(self._evidence.get, required) if isinstance(x, Passed)]
        if len(steps) < len(required):
            return NotCovered
        self._go_to(self._moment_at(min(steps)))
        return Passed

    def note(self, source: str, finding: Passed | Failed | NotCovered) -> None:
        if isinstance(finding, NotCovered):
            self._gaps[source, finding.key or finding.what] = finding.what
            if not finding.blocks:
                return
        last = self._evidence.get(source)
        if isinstance(finding, Passed) and isinstance(last, Failed) and finding.step < last.step:
            return  # The result of a check may arrive after a later look at the model.
        self._evidence[source] = finding
        if isinstance(finding, Passed):
            self.damage.pop(source, None)

    def causes(self, on_fault: object) -> list[Standing]:
        """Returns the reasons for which that policy stops the job."""
        if on_fault not in RAISING:
            return []
        every = [self.standing[rank] for rank in sorted(self.standing)] + [*self.damage.values()]
        return [each for each in every if each.is_damage or (each.stops and on_fault == "raise")]

    def accept_damage(self) -> None:
        """Lets the job go on, although no step is clean."""
        self.damage = {k: x._replace(is_damage=False) for k, x in self.damage.items()}

    def limit(self, moments: Sequence[Moment | None]) -> None:
        self._limits = moments

    def note_trial(self, has_error: bool) -> None:
        self._trials = self._trials[0] + has_error, self._trials[1] + 1

    def rare_fault(self, every: int) -> RareFault | None:
        """Returns how far back a confirmed fault may reach, if that is before the clean step."""
        rates = [rate for rate in self._rates.values() if 0 < rate[0] < rate[1]]
        if not rates or (clean := self.clean) is None:
            return None
        fault = RareFault.estimate(*min(rates, key=lambda x: x[0] / x[1]), clean, every)
        return fault if fault.step < clean.step else None

    def note_moment(self, moment: Moment) -> None:
        """Takes the beginning of a checked step, ahead of that check's findings."""
        self._moments[moment.step] = moment
        for old in list(self._moments)[:-_KEPT]:
            del self._moments[old]

    def _moment_at(self, step: int) -> Moment:
        """For a step that no check has begun, an earlier time and count are safe."""
        known = [x for x in (*self._moments.values(), *self._clean) if x.step <= step]
        return max(known, key=lambda each: each.step, default=Moment(0))._replace(step=step)

    def _go_to(self, clean: Moment | None) -> None:
        earlier = [each for each in self._clean[-_KEPT:] if clean and each.step < clean.step]
        self._clean = [] if clean is None else [*earlier, clean]

    def rewind(self, step: int | None) -> None:
        """Lets no step after `step` be clean, or with None no step at all."""
        self._evidence |= dict.fromkeys(self.failing(), Failed(0))  # Any later check counts.
        if step is None or (self._clean and self._clean[-1].step > step):
            self._go_to(None if step is None else self._moment_at(step))

    def revoke(self, step: int) -> None:
        self._clean = [each for each in self._clean if each.step < step]

    def note_error(self, job_rank: int, is_confirmed: bool = False) -> None:
        """The checks that a confirmed device has passed since its first error prove nothing."""
        before = self._clean_before.setdefault(job_rank, self.own_clean)
        self._trials_before.setdefault(job_rank, self._trials)
        if is_confirmed:
            self._confirm(job_rank)
        if is_confirmed and self._clean and (before is None or before.step < self._clean[-1].step):
            self._go_to(before)

    def _confirm(self, job_rank: int) -> None:
        errors, checks = self._trials_before.setdefault(job_rank, self._trials)
        self._rates[job_rank] = self._trials[0] - errors, self._trials[1] - checks

    def note_wrong_data(self, step: int) -> None:
        self._confirm(NO_RANK)
        if self.wrong_since is None:
            self.wrong_since = step
            self.rewind(step)

    def outcome(self, job_rank: int) -> str:
        return self.standing[job_rank].verdict.outcome if job_rank in self.standing else ""

    def uphold(self, job_rank: int, standing: Standing) -> bool:
        """Returns whether it is now the rank's verdict. One that stops gives way only to damage."""
        old = self.standing.get(job_rank)
        is_final = old is not None and old.stops and old.is_damage >= standing.is_damage
        is_final |= old is not None and old.is_damage > standing.is_damage
        if is_final or standing.verdict.outcome == "healthy":
            return False
        self.standing[job_rank] = standing
        return True

    def withdraw(self, job_rank: int) -> None:
        self.standing.pop(job_rank, None)

    def release(self, job_rank: int, machine: Machine) -> None:
        self.withdraw(job_rank)
        self.releases[job_rank] += 1
        self._clean_before.pop(job_rank, None)
        self._trials_before.pop(job_rank, None)
        self._rates.pop(job_rank, None)
        self.earlier.pop(machine, None)

    def verdicts(self) -> tuple[Verdict, ...]:
        """Returns those on ranks, and then that on a wrong collective."""
        order = sorted(self.standing, key=lambda rank: (rank == NO_RANK, rank))
        return tuple(self.standing[rank].verdict for rank in order)

    def faulty(self) -> tuple[Verdict, ...]:
        return tuple(each for each in self.verdicts() if each.outcome == "device")

    def saved(self) -> Saved:
        faulty = {Machine(each.host, each.gpu): each.step for each in self.faulty()}
        return Saved(self.clean, self.earlier | faulty, self.wrong_since)

    def resume(self, saved: Saved, *, has_other_ranks: bool = False) -> None:
        """Continues from a checkpoint. A wrong collective of this run stays."""
        if has_other_ranks:
            self.standing, self._clean_before, self._trials_before, self._rates = {}, {}, {}, {}
        self._clean = [] if saved.clean is None else [saved.clean]
        self._moments, self._evidence, self.damage = {}, {}, {}
        self._limits = [saved.clean] * bool(self._limits)
        self.earlier |= saved.faulty
        self.resumptions += 1
        if self.wrong_since is None:
            self.wrong_since = saved.wrong_collective_step

    def align(self, has_resumed: bool) -> None:
        """Makes `resumptions` equal on ranks of which only some may have loaded a state."""
        self.resumptions = int(has_resumed)
