# SPDX-License-Identifier: MIT
"""The selections of each step under FSDP2 and HSDP, as a watch reads them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import cached_property, partial

from byzccl import _C
from byzccl._training import capture
from byzccl._watch.self_report import SelfReport


def report_of(chosen: _C.Pending, measured: _C.Pending | None) -> _C.Report:
    report = chosen.report()
    return report if measured is None else _C.with_distances(report, measured.report())


class Selected:
    """One selection, whose report is read on first use."""

    def __init__(self, step: int, module: str, voter: int, read: Callable[[], _C.Report]) -> None:
        self.step = step
        self.deviating_parameter = module
        """The watch reads it from the selection in which this rank was the largest outlier."""
        self._module = module
        self._voter = voter
        self._read = read

    @cached_property
    def report(self) -> _C.Report:
        return self._read()

    @property
    def own(self) -> SelfReport | None:
        """The module's name if this voter's gradient was broken; otherwise None.

        It names no parameter, because FSDP has packed the module's gradients together.
        """
        if not self._module or self._voter not in self.report.broken:
            return None
        return SelfReport(self._module)


class WatchedSelections:
    """Collects the selections of each step for a watch.

    A step ends when the watch next calls steps(), which is at the next backward pass at the latest.
    After follow(), it ends when the first report of the next step arrives.
    """

    def __init__(self, voter: int) -> None:
        self._voter = voter
        self._step = 0
        self._kept: deque[Selected] | None = None
        self.reads_late = False
        """Whether the gradients are on a GPU."""
        self._schedule = _C.WatchSchedule()
        self._measuring = ""
        self.ignored: Sequence[int] = ()
        """The voters that all ranks leave out."""
        self._tally: _C.StepStatistics | None = None
        self.taken = 0
        """The tally's number of the first selection that steps() has not returned."""

    def follow(self, tally: _C.StepStatistics) -> None:
        """Takes all later selections from `tally`, which also has those of a graph's replays."""
        tally.counts()  # It reads the earlier selections, which must not count twice.
        tally.watch(self._kept is not None)
        self._tally = tally

    def _steps_of(self, tally: _C.StepStatistics, all: bool) -> list[Selected]:
        records = tally.steps(self.taken, all)
        if not all:
            del records[max((i for i, r in enumerate(records) if r.begins_step), default=0) :]
        found = []
        for i, record in enumerate(records):
            self._step += i == 0 or record.begins_step
            self.taken = record.step + 1
            read = partial(getattr, record, "report")
            found.append(Selected(self._step - 1, record.deviating_parameter, self._voter, read))
        return found

    def measuring(self) -> str | None:
        """Returns the extra rule that measures distances in this step, or None."""
        watched = self._kept is not None  # otherwise no steps are counted
        return self._measuring if watched and self._schedule.measures(self._step) else None

    def add(self, module: str, chosen: _C.Pending, measured: _C.Pending | None) -> None:
        if self._kept is not None and self._tally is None:
            read = partial(report_of, chosen, measured)
            self._kept.append(Selected(self._step, module, self._voter, read))

    # The remaining methods implement byzccl._watch.rank_watch.Source.

    def watch(self, on: bool) -> None:
        self._kept = deque() if on else None
        if self._tally is not None:
            self._tally.watch(on)

    def steps(self, first: int, all: bool = False) -> Sequence[Selected]:
        if self._tally is not None:
            return self._steps_of(self._tally, all)
        kept = self._kept
        if not kept:
            return ()
        if kept[-1].step == self._step:
            self._step += 1
        end = self._step - (_C.unread_steps if self.reads_late and not all else 0)
        found = [selected for selected in kept if first <= selected.step < end]
        while kept and kept[0].step < end:
            kept.popleft()
        return found

    def measure(self, every: int, rule: _C.Rule) -> None:
        self._schedule, self._measuring = _C.WatchSchedule(every, self._step), rule.text

    def ignore(self, ranks: Sequence[int]) -> None:
        if self._tally is not None and tuple(ranks) != self.ignored:
            raise capture.unchangeable("the ignored ranks")
        self.ignored = tuple(ranks)
