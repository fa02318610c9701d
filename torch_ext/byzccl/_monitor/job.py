# SPDX-License-Identifier: MIT
"""What robustify adds to a monitor: the reducer's steps, the voters, and their exclusion."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias

from byzccl import _C
from byzccl._collectives.equal_variables import compare_variables
from byzccl._collectives.voters import Voters
from byzccl._messages import failure
from byzccl._monitor.findings import Notice
from byzccl._monitor.model import WeakModel
from byzccl._monitor.monitor import Monitor
from byzccl._monitor.nesting import Nesting
from byzccl._monitor.optimizers import ModelOptimizers

Suspects: TypeAlias = set[tuple[int, int | None]]
"""The suspects without the verdict "device", each with the step at which it became one."""


class Selected(NamedTuple):
    """One reduction of a step, for a reducer that does not record its steps in the core."""

    step: int
    report: _C.Report
    own: _C.NotFinite | None = None
    """Where this rank's own gradient was not finite, if that is known."""
    deviating_parameter: str = ""
    """Where this rank's own gradient deviated most, if it was an outlier and that is known."""
    bucket_names: Sequence[str] = ()
    """What each bucket of the report holds, if that is known."""


Reduction: TypeAlias = _C.StepReport | Selected


class Reductions(Protocol):
    """Provides the reports of each step, as DDP's hook does."""

    @property
    def begun(self) -> int:
        """The steps whose reductions this process has begun. It never waits for a device."""

    def counts(self) -> _C.StepCounts: ...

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


class Exclusions:
    """The voters whose gradients the rule does not see, as faulty devices or by a policy."""

    def __init__(
        self, owner: Callable[[], Any], reductions: Reductions, voters: int, subgroups: int = 1
    ) -> None:
        self._owner, self._reductions, self._subgroups = owner, reductions, subgroups
        self.are_fixed = False
        """The replays of a CUDA graph would not follow a change."""
        self.clear(voters)

    def clear(self, voters: int) -> None:
        self._voters = voters
        self.rows: frozenset[int] = frozenset()
        self._since: dict[int, int] = {}
        """For each voter that is excluded as faulty: the selections before that."""
        self._earlier: Counter[int] = Counter()

    def rule(self) -> str:
        return getattr(self._owner(), "rule", "")

    def ignore(self, rows: Collection[int]) -> None:
        self._reductions.ignore(sorted(rows))
        self.rows = frozenset(rows)

    def exclude(self, row: int) -> bool:
        if (owner := self._owner()) is None or self.are_fixed:
            return False
        if not _C.can_exclude(owner.rule, row, self.rows, self._voters, self._subgroups):
            return False
        self.ignore(self.rows | {row})
        self._since.setdefault(row, self._reductions.counts().steps)
        return True

    def include(self, row: int) -> None:
        self.ignore(self.rows - {row})
        if row in self._since:
            self._earlier[row] += self._reductions.counts().steps - self._since.pop(row)

    def missed(self, row: int, selections: int) -> int:
        """Returns from how many of the selections so far the voter was excluded as faulty."""
        return self._earlier[row] + selections - self._since.get(row, selections)

    def count_from(self, selections: int) -> None:
        self._since, self._earlier = dict.fromkeys(self._since, selections), Counter()


class Job:
    """Robust owns it, and shares it with its watch, its prober and its verifier.

    The watch processes the last steps when Robust is destroyed, so nothing here may keep Robust
    alive.
    """

    def __init__(self, owner: object, reductions: Reductions, voters: Voters) -> None:
        self.voters, self._reductions = voters, reductions
        self.owner: Callable[[], Any] = weakref.ref(owner)
        self.exclusions = Exclusions(self.owner, reductions, len(voters.machines), voters.subgroups)
        self.optimizers = ModelOptimizers(lambda: reductions.begun)
        self.monitor = Monitor(
            voters.ranks(),
            optimizers=self.optimizers,
            gradients=self.exclusions,
            enforces=getattr(owner, "enforce", True),
        )
        self.monitor.connect(voters.store)
        ranks = self.monitor.ranks
        compare_variables(voters.store, ranks.job_ranks[ranks.own], len(ranks.job_ranks))
        self.read_error: Callable[[], BaseException | None] = lambda: None
        """Returns the last step's exception, if the reducer raises it outside of Python."""
        self._failed_at: int | None = None
        self.first = 0
        """The job's number of the step that the reducer numbers 0."""
        self.suspects: Callable[[], Suspects] = set
        self.nesting = Nesting()
        self.is_watched = False
        """Whether a watch gives the steps to the monitor."""
        self.has_ended = False
        """Whether Robust is destroyed, or the process is exiting."""
        self.starts_log_early = self.monitor.ranks.job_ranks[0] == 0
        """Whether the run begins before its first step, in which it may hang or be killed. Other
        groups of the job wait, so that rank 0 is the first to claim a file that they share."""
        self._earlier = 0

    @property
    def is_replayed(self) -> bool:
        """Whether a CUDA graph has captured a step. Its replays are not counted here."""
        return self.exclusions.are_fixed

    def last_error(self) -> BaseException | None:
        """Returns read_error(), and tells the monitor about a new one."""
        if (error := self.read_error()) is not None and self._failed_at != self._reductions.begun:
            self._failed_at = self._reductions.begun
            self.monitor.record_warning(failure(error, self.monitor.ranks.job_ranks))
        return error

    def note_capture(self) -> None:
        if self.monitor.settings.stops and not self.is_replayed:
            self.monitor.reporter.tell(Notice("replays-not-stopped", None))
        self.exclusions.are_fixed = True
        self.optimizers.resume(None)

    def describe(self, model: WeakModel) -> None:
        """Tells the monitor about the model, and begins to count its optimizer's steps."""
        self.monitor.describe(model)
        self.optimizers.follow(model.root(), model.parameter_ids)

    def next_step(self) -> int:
        """Returns the job's number of the next step, without a wait for the device."""
        return self.first + self._earlier + self._reductions.begun

    def align(self, passes: int) -> None:
        """Takes the reducer's count of steps, after it has loaded one or a step has failed."""
        self._earlier = passes - self._reductions.begun

    def regroup(self, voters: Voters) -> None:
        """Continues among other processes."""
        self.voters = voters
        self.monitor.regroup(voters.ranks())
        self.monitor.connect(voters.store)
        self.monitor.note_load()
