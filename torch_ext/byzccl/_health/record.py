# SPDX-License-Identifier: MIT
"""The record of a job's health, from which its last clean step follows. It does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from byzccl._health.advice import Moment
from byzccl._health.findings import Failed, NotCovered, Passed
from byzccl._health.saved import Saved
from byzccl._health.verdict import NO_RANK, Verdict
from byzccl.machine import Machine

_KEPT = 128
"""The moments of this many checks are kept."""


class Ranks(NamedTuple):
    """The processes that check each other. A rank is an index into these."""

    machines: Sequence[Machine]
    job_ranks: Sequence[int]
    own: int
    lowest: Callable[[], int] = lambda: 0
    """Returns the lowest rank that is not lost."""
    per_row: int = 1
    """How many ranks share a vote, and thus a row of the run log."""

    def speaks(self) -> bool:
        """Returns whether this process warns and writes files for all."""
        return self.own == self.lowest()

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


class Record:
    """Only the monitor changes it. It is the same on all ranks."""

    def __init__(self) -> None:
        self.standing: dict[int, Standing] = {}
        """By job rank, or NO_RANK for a collective: the last verdict that was not "healthy"."""
        self.not_covered: tuple[str, ...] = ()
        self.wrong_since: int | None = None
        """The first step with a wrong collective, also before a restart. No later one is clean."""
        self.resumptions = 0
        """Grows when a state is loaded or the ranks change. A check is then due at once."""
        self.releases: Counter[int] = Counter()
        """How often each job rank was released. A check then forgets its errors."""
        self._evidence: dict[str, Passed | Failed | NotCovered] = {}
        """The last finding of each source."""
        self._moments: dict[int, Moment] = {}
        self._clean: list[Moment] = []
        self._clean_before: dict[int, Moment | None] = {}
        """By job rank: the last clean step at its first error."""
        self._earlier: dict[Machine, int] = {}
        """The devices that were confirmed before a restart, with the step."""

    @property
    def clean(self) -> Moment | None:
        """The last clean step."""
        return self._clean[-1] if self._clean else None

    def conclude(self, required: Collection[str]) -> type[Passed | Failed | NotCovered]:
        """Ends a check. A step is clean if no source fails, and all `required` ones have passed."""
        has_failure = any(isinstance(each, Failed) for each in self._evidence.values())
        # A faulty device may pass by chance.
        if has_failure or self.wrong_since is not None or self.faulty():
            return Failed
        steps = [x.step for x in map(self._evidence.get, required) if isinstance(x, Passed)]
        if len(steps) < len(required):
            return NotCovered
        if not self._clean or self._clean[-1].step < min(steps) or min(steps) in self._moments:
            self._go_to(self._moment_at(min(steps)))
        return Passed

    def note(self, source: str, finding: Passed | Failed | NotCovered) -> None:
        if isinstance(finding, NotCovered):
            if finding.what and finding.what not in self.not_covered:
                self.not_covered += (finding.what,)
            if not finding.blocks:
                return
        self._evidence[source] = finding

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
        if step is None or (self._clean and self._clean[-1].step > step):
            self._go_to(None if step is None else self._moment_at(step))

    def note_error(self, job_rank: int, is_confirmed: bool = False) -> None:
        """The checks that a confirmed device has passed since its first error prove nothing."""
        before = self._clean_before.setdefault(job_rank, self._clean[-1] if self._clean else None)
        if is_confirmed and self._clean and (before is None or before.step < self._clean[-1].step):
            self._go_to(before)

    def note_wrong_data(self, step: int) -> None:
        if self.wrong_since is None:
            self.wrong_since = step
            self.rewind(step)

    def outcome(self, job_rank: int) -> str:
        return self.standing[job_rank].verdict.outcome if job_rank in self.standing else ""

    def uphold(self, job_rank: int, standing: Standing) -> bool:
        """Returns whether it is now the rank's verdict. One that stops the job is not replaced."""
        is_final = job_rank in self.standing and self.standing[job_rank].stops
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
        self._earlier.pop(machine, None)

    def verdicts(self) -> tuple[Verdict, ...]:
        """Returns those on ranks, and then that on a wrong collective."""
        order = sorted(self.standing, key=lambda rank: (rank == NO_RANK, rank))
        return tuple(self.standing[rank].verdict for rank in order)

    def faulty(self) -> tuple[Verdict, ...]:
        return tuple(each for each in self.verdicts() if each.outcome == "device")

    def saved(self) -> Saved:
        faulty = {Machine(each.host, each.gpu): each.step for each in self.faulty()}
        return Saved(self.clean, self._earlier | faulty, self.wrong_since)

    def resume(self, saved: Saved, *, has_other_ranks: bool = False) -> None:
        """Continues from a checkpoint. A wrong collective of this run stays."""
        if has_other_ranks:
            self.standing, self._clean_before = {}, {}
        self._clean = [] if saved.clean is None else [saved.clean]
        self._moments, self._evidence = {}, {}
        self._earlier |= saved.faulty
        self.resumptions += 1
        if self.wrong_since is None:
            self.wrong_since = saved.wrong_collective_step

    def align(self, has_resumed: bool) -> None:
        """Makes `resumptions` equal on ranks of which only some may have loaded a state."""
        self.resumptions = int(has_resumed)
