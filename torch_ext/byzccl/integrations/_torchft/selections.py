# SPDX-License-Identifier: MIT
"""The members of a quorum, and the reports and counts of their committed steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple, NoReturn

from byzccl import _C
from byzccl._base.machine import Machine
from byzccl._collectives.voters import Voters
from byzccl._monitor.job import Selected
from byzccl.errors import InvalidArgument
from byzccl.options import (
    LEAST_MAJORITY,
)


class Quorum(NamedTuple):
    """The replica groups of one configuration of the process group."""

    members: tuple[bytes, ...]
    """The replica id and host of each group. A restarted group has a new id."""
    voters: Voters


def machine_of(member: bytes) -> Machine:
    """Names a member without the random suffix that torchft adds to its replica id."""
    replica_id, _, host = member.decode(errors="replace").rpartition(" ")
    return Machine(f"{replica_id.rpartition(':')[0] or replica_id} on {host}")


class Selections:
    """The selections of the committed steps. It is a Robust's Reducer and its Reductions."""

    def __init__(self, check_measuring: Callable[[], None], step: Callable[[], int]) -> None:
        self._check_measuring, self._step = check_measuring, step
        self._count = 0
        self.members: tuple[bytes, ...] = ()
        """The members of the quorum that the watch numbers."""
        self.skipped: int | None = None
        """The step that only the others have committed. The manager counts it once healed."""
        self.ignored: Sequence[int] = ()
        self.schedule = _C.WatchSchedule()
        self.uncommitted: list[Selected] = []
        self._last: _C.Report | None = None
        self._excluded: Counter[int] = Counter()
        self._altered: Counter[int] = Counter()
        self._unguarded = 0
        self._kept: list[Selected] | None = None

    @property
    def begun(self) -> int:
        return (step := self._step()) + (step == self.skipped)

    def renumber(self, members: tuple[bytes, ...]) -> None:
        """Restarts the counts for the members of a new quorum."""
        self.members = members
        self._excluded, self._altered, self._unguarded = Counter(), Counter(), 0

    def commit(self) -> None:
        self._count += len(self.uncommitted)
        for _, report, *_ in self.uncommitted:
            self._last, voters = report, report.participating
            if weights := report.weights:  # Coordinate-wise rules report none.
                self._excluded.update(row for row in voters if weights[row] == 0)
            if len(report.reach) == report.n:  # After bucketing, the flags belong to buckets.
                self._altered.update(report.flagged)
            self._unguarded += len(voters) < LEAST_MAJORITY <= report.n
        if self._kept is not None:
            self._kept += self.uncommitted
        self.uncommitted = []

    def report(self) -> _C.Report | None:
        return self._last

    def counts(self) -> _C.StepCounts:
        """Only the counts that a Robust shows are kept."""
        rows = range(len(self.members))
        excluded = [self._excluded[row] for row in rows]
        altered = [self._altered[row] for row in rows]
        return _C.StepCounts(self._count, excluded, [], altered, self._unguarded, 0)

    def use_rule(self, rule: _C.Rule) -> NoReturn:
        raise InvalidArgument("torchft does not support a change of the rule: give it to robustify")

    def use_vote(self, participates: bool, weight: float | None) -> None:
        _C.check_training(is_torchft=True, sets_vote=not participates or weight is not None)

    def watch(self, on: bool) -> None:
        self._kept = [] if on else None

    def steps(self, first: int, all: bool = False) -> Sequence[Selected]:
        if not self._kept:
            return ()
        found, self._kept = self._kept, []
        return found

    def measure(self, every: int, rule: _C.Rule) -> None:
        """Does not keep `rule`, because its f may not suit a later quorum."""
        if every:
            self._check_measuring()
        self.schedule = _C.WatchSchedule(every)

    def ignore(self, ranks: Sequence[int]) -> None:
        self.ignored = tuple(ranks)
