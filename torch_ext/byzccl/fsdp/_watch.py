# SPDX-License-Identifier: MIT
"""The selections of each step under FSDP2 and HSDP, as a watch reads them."""

from __future__ import annotations

from collections.abc import Sequence

from byzccl import _C
from byzccl._collectives import capture


class WatchedSelections:
    """Gives a watch the steps of a tally. It implements byzccl._monitor.job.Reductions.

    A watch must not keep its Robust alive, so it cannot hold the Selections, whose callbacks do.
    """

    def __init__(self, tally: _C.StepStatistics) -> None:
        self._tally = tally
        self._is_on = False
        self._steps = 0
        self._is_in_step = False
        self._schedule = _C.WatchSchedule()
        self._measuring = ""
        self.ignored: Sequence[int] = ()
        """The voters that all ranks leave out."""
        self.is_captured = False

    @property
    def begun(self) -> int:
        return self._steps + self._is_in_step

    def counts(self) -> _C.StepCounts:
        return self._tally.counts()

    def end_step(self) -> None:
        self._steps += self._is_in_step
        self._is_in_step = False

    def count_selection(self) -> bool:
        """Returns whether the selection is the first of its step."""
        is_first, self._is_in_step = not self._is_in_step, True
        return is_first

    def measuring(self) -> str | None:
        """Returns the extra rule that measures distances in this step, or None."""
        return self._measuring if self._is_on and self._schedule.measures(self._steps) else None

    def watch(self, on: bool) -> None:
        self._is_on = on
        self._tally.watch(on)

    def steps(self, first: int, all: bool = False) -> Sequence[_C.StepReport]:
        return self._tally.steps(first, all)

    def measure(self, every: int, rule: _C.Rule) -> None:
        self._schedule = _C.WatchSchedule(every, self.begun)
        self._measuring = rule.text

    def ignore(self, ranks: Sequence[int]) -> None:
        if self.is_captured and tuple(ranks) != self.ignored:
            raise capture.unchangeable("the ignored ranks")
        self.ignored = tuple(ranks)
