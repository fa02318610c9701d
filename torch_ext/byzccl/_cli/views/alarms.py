# SPDX-License-Identifier: MIT
"""The alarms of one run, as the table of messages defines them, and whether the run is alive."""

from __future__ import annotations

import operator
import time
from dataclasses import dataclass, field

from byzccl import _C
from byzccl._cli.views.entries import Entry
from byzccl._messages import MESSAGES

STATES = ("running", "finished", "failed", "silent", "unknown")
_LEAST_SILENCE, _FIRST_STEP_SILENCE = 600.0, 3600.0
"""These are seconds. The first step may have to compile the model."""
_CODES_OF_EVENTS = {each.event: code for code, each in reversed(MESSAGES.items())}
"""Logs up to 0.5.0 have no codes, so the first message with an event stands for all."""


@dataclass
class Alarm:
    """All occurrences of one code in a run, for one row of ranks or for none."""

    code: str
    event: str
    row: int | None
    step: int | None
    time: float
    said: str = ""
    """The message of that step and time. Of a finding it is the last, which has the totals. Of
    other warnings it is the first, which is the nearest to the cause."""
    count: int = 0
    """A lower bound, because the log omits most repetitions."""
    job_ranks: list[int] = field(default_factory=list)
    reported_by: int | None = None
    """The job rank that saw it first, unless all ranks have."""
    may_heal: bool = False
    """Whether it tells of values that the repair of a replica replaces."""

    @property
    def title(self) -> str:
        return MESSAGES[self.code].alarm


class Alarms(dict[tuple[str, int | None], Alarm]):
    """By code and row. An alarm lasts until its run ends, unless an entry takes it back."""

    def add(self, entry: Entry, row: int | None) -> None:
        event = entry["event"]
        old = _C.code_of_verdict(entry["outcome"]) if event == "verdict" else None
        code = entry.get("code") or old or _CODES_OF_EVENTS.get(event, "")
        if code not in MESSAGES or not MESSAGES[code].alarm:
            return
        first = Alarm(code, event, row, entry.get("step"), float(entry["time"]))
        first.reported_by = int(entry["reported_by"]) if "reported_by" in entry else None
        alarm = self.setdefault((code, row), first)
        # A rank that writes its last error also forwards it, so that entry may come twice.
        known = alarm.reported_by, alarm.step, alarm.said, 1
        is_copy = (first.reported_by, first.step, entry.get("said"), entry.get("count")) == known
        if entry.get("said") and not (alarm.said and event == "warning"):
            alarm.step, alarm.time, alarm.said = first.step, first.time, str(entry["said"])
        alarm.may_heal = bool(entry.get("may_heal"))
        alarm.count = max(alarm.count + (not is_copy), int(entry.get("count", 0)))
        named = [entry.get("job_rank"), *entry.get("job_ranks", ())]
        ranks = {int(rank) for rank in named if rank is not None and rank >= 0}
        alarm.job_ranks = sorted(ranks.union(alarm.job_ranks))

    def take_back(self, row: int | None, event: str | None = None) -> None:
        for key, alarm in list(self.items()):
            if alarm.row == row and event in (None, alarm.event):
                del self[key]

    def note_repair(self, job_rank: int) -> None:
        """Takes back what the repair has ended. Any damage that lasts gets a new entry."""
        for key, alarm in list(self.items()):
            if alarm.code == "repair-failed" and job_rank in alarm.job_ranks:
                alarm.job_ranks.remove(job_rank)
            if alarm.may_heal or (alarm.code == "repair-failed" and not alarm.job_ranks):
                del self[key]

    def withdraw(self, row: int, job_rank: int) -> None:
        for key, alarm in list(self.items()):
            if alarm.row == row and job_rank in alarm.job_ranks:
                alarm.job_ranks.remove(job_rank)
                if not alarm.job_ranks:
                    del self[key]


@dataclass
class Liveness:
    writes_end: bool = False
    """Up to 0.6.0 no run wrote its end, so that its silence says nothing."""
    outcome: str = ""
    has_error: bool = False
    """Whether an exception or a stop has followed the last sign of progress."""
    last_time: float = 0.0
    longest_pause: float = 0.0
    silent_after: float | None = None
    """The seconds without an entry after which the run is silent, if the user has chosen them."""
    _is_repeated: bool = False
    _least_silence: float = _FIRST_STEP_SILENCE

    def add(self, entry: Entry) -> None:
        now, event = float(entry.get("time", self.last_time)), entry["event"]
        if now > self.last_time:
            if not self._is_repeated:  # A rotation has taken the entries in between.
                self.longest_pause = max(self.longest_pause, now - (self.last_time or now))
            self.last_time, self._is_repeated = now, "repeated" in entry
        if event in ("step", "check", "alive", "continued", "released"):
            self.has_error, self.outcome = False, ""  # An earlier writer may have ended late.
            self._least_silence = _LEAST_SILENCE
        elif event == "stopped" or entry.get("code") == "step-failed":
            self.has_error = True
        elif event == "end":
            self.outcome = "finished" if entry["outcome"] == "finished" else "failed"

    def add_steps(self, times: list[float]) -> None:
        self.add({"event": "step", "time": times[0]})
        self.longest_pause = max([self.longest_pause, *map(operator.sub, times[1:], times)])
        self.last_time = max(self.last_time, *times)

    def age(self) -> float:
        """Returns the seconds since the last entry."""
        return max(0.0, time.time() - self.last_time)

    def state(self) -> str:
        """Returns one of STATES. A job that has paused for an evaluation may do so again."""
        if self.has_error or self.outcome:
            return "failed" if self.has_error else self.outcome
        if self.age() <= (self.silent_after or max(self._least_silence, 2 * self.longest_pause)):
            return "running"
        return "silent" if self.writes_end else "unknown"

    def content(self) -> dict[str, object]:
        """Returns the fields for --json."""
        return {"state": self.state(), "last_entry_time": self.last_time}
