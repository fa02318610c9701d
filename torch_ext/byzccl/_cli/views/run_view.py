# SPDX-License-Identifier: MIT
"""Summarises a run log: its newest run by rank, and the incidents of all runs."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from byzccl import _C
from byzccl._base.machine import Machine
from byzccl._cli.views.alarms import Alarm, Alarms, Liveness
from byzccl._cli.views.entries import Entry
from byzccl._messages import MESSAGES
from byzccl._monitor.advice import Moment
from byzccl._monitor.saved import clean_fields

ELSEWHERE = -1
"""The row of a rank in another group of the job."""

_MOST_EVENTS = 10_000
"""At least so many of the newest events are kept."""

_STATES = {
    "device": "faulty since step {}",
    "transient": "wrong at step {}",
    "software": "software differs at step {}",
}
"""The verdicts that mark a rank, the worst first."""


def far(times: float | None) -> str:
    """Formats how many times farther out than most a rank is."""
    return "-" if times is None else f"{times:,.0f}" if times >= 10 else f"{times:.1f}"


@dataclass
class RankView:
    """One rank, over all steps of the run."""

    machine: Machine
    times_farther: float | None = None
    """How many times farther away than most ranks it was in the last step; None if its gradient was
    not finite or not measured."""
    farthest: float = 0.0
    """The maximum of `times_farther` over the run."""
    not_finite: int = 0
    """Steps in which its gradient was not finite."""
    excluded: int = 0
    """Steps in which it got no weight while others did."""
    waited: float = 0.0
    """Seconds that rank 0 waited for it."""
    flagged: int = 0
    """Steps in which the rule treated it as an outlier."""
    suspicion: str = ""
    """A status such as "suspect since step 7"."""
    verdict: str = ""
    """As in RankRecord."""
    verdict_step: int | None = None
    evidence: str = ""
    left_out: bool = False
    """Whether its gradient is left out, because its device is faulty."""
    lost_at: int | None = None
    damaged_at: int | None = None
    is_repaired: bool = False
    named_in: str = ""
    """The code of an alarm that names it, perhaps as only one end of a link."""

    @property
    def state(self) -> str:
        """The worst that is known of it; empty for a healthy rank."""
        judged = _STATES.get(self.verdict, "").format(self.verdict_step)
        if not judged and self.damaged_at is not None:
            judged = f"replica damaged at step {self.damaged_at}" + ", repaired" * self.is_repaired
        lost = "" if self.lost_at is None else f"lost at step {self.lost_at}"
        return judged if self.verdict == "device" else lost or self.suspicion or judged

    @property
    def mark(self) -> str:
        """What a table shows as its state."""
        return self.state or (self.named_in and f"see {self.named_in}")

    def badness(self) -> tuple[int, ...]:
        marks = self.verdict == "device", self.verdict == "transient", bool(self.state)
        distance = int(min(self.farthest, 1e18) / 3)
        return *marks, bool(self.named_in), self.not_finite, self.flagged, distance


@dataclass
class Fault:
    """A device that was confirmed as faulty, and has not been released."""

    run: int
    row: int
    rank: int
    machine: Machine
    step: int
    time: float
    reason: str
    last_clean_step: int | None
    is_left_out: bool
    owns_shard: bool
    unit: str
    """Remarks on the advice: if it counts reductions, and if the fault is rare."""
    resumed_at: int | None = None
    """The earliest step at which a later run began."""
    last_clean_time: float | None = None
    unseen: str = ""
    last_clean_optimizer_step: int | None = None


@dataclass
class WrongCollectives:
    """The first wrong collective of a run, and the number of checks that have found one."""

    run: int
    step: int
    time: float
    reason: str
    differing_ranks: list[int]
    last_clean_step: int | None
    last_clean_time: float | None
    unit: str
    checks: int = 0
    last_step: int | None = None
    resumed_at: int | None = None
    last_clean_optimizer_step: int | None = None


class Event(NamedTuple):
    run: int
    time: float
    step: int
    said: str
    is_alarm: bool = False


@dataclass
class RunView:
    """One run. Without a `rule` it only verified operators, and logged only its checks."""

    rule: str
    policy: str
    ranks: list[RankView]
    steps: int = 0
    """The number of logged steps."""
    step: int = 0
    """The newest step."""
    said: list[str] = field(default_factory=list)
    """A line for each time that a rank became a suspect, and for each verdict."""
    times: deque[float] = field(default_factory=lambda: deque(maxlen=50))
    """The timestamps of the newest steps."""
    kind: str = "rank"
    """What the entries of `ranks` are: "rank", "replica" or "voter"."""
    enforced: bool = True
    devices: list[Machine] = field(default_factory=list)
    """The machine of each process; empty if the log does not have them."""
    began: float | None = None
    """The time of the start entry; None if that is missing."""
    run: int = 1
    first_step: int | None = None
    last_clean_step: int | None = None
    last_clean_time: float | None = None
    last_clean_optimizer_step: int | None = None
    wrong_collective_step: int | None = None
    """It may come from the checkpoint that the run has loaded."""
    began_damaged: bool = False
    """Whether it has resumed from a checkpoint that may be damaged."""
    failed_at: int | None = None
    """The step of the newest check, if that has failed."""
    alarms: Alarms = field(default_factory=Alarms)
    earlier_alarms: tuple[int, list[Alarm]] = field(default_factory=lambda: (0, []))
    """The last earlier run that had other_alarms(), and those."""
    life: Liveness = field(default_factory=Liveness)
    places: dict[int, int] = field(default_factory=dict)
    """The index in `devices` of each job rank."""
    not_finite: list[int] = field(default_factory=list)
    """The rows whose gradient was not finite in the newest step."""
    _left_out: set[int] = field(default_factory=set)
    _break: Event | None = None
    """It is in `history` from the start of the next run, until this one writes again."""
    unseen: str = ""
    """What some checks have not seen."""
    has_stopped: bool = False
    metrics: dict[str, float] = field(default_factory=dict)
    suspected: set[int] = field(default_factory=set)
    faults: list[Fault] = field(default_factory=list)
    """Like `collectives` and `history`, it covers the earlier runs too."""
    collectives: list[WrongCollectives] = field(default_factory=list)
    history: list[Event] = field(default_factory=list)
    is_whole: bool = True
    """False if the run began in a file that was rotated away."""
    subgroups: int = 1
    """The entries of steps cover the first subgroup, which is `ranks[::subgroups]`."""
    log: Path = field(default_factory=Path)
    others: list[RunView] = field(default_factory=list)
    """The current runs of the job's other models and groups, and of other jobs in this file."""
    gap: str = ""
    """What is missing from the log, if the newest checkpoints may be damaged for that reason."""

    def worst_first(self) -> list[tuple[int, RankView]]:
        return sorted(enumerate(self.ranks), key=lambda pair: pair[1].badness(), reverse=True)

    def is_measured(self, row: int) -> bool:
        """Returns whether the entries of steps cover that row, so that its numbers hold."""
        return row % self.subgroups == 0

    @property
    def unmeasured(self) -> str:
        """A sentence for a table with numbers, if some rows have none."""
        if self.subgroups == 1 or not self.steps:
            return ""
        return "The log has numbers only for the subgroup of rank 0, and the suspects of all."

    def job_metrics(self) -> dict[str, float]:
        """Returns `metrics` without what rank 0 knows only of its own subgroup."""
        if self.subgroups == 1 or not self.metrics:
            return self.metrics
        shown = {name: x for name, x in self.metrics.items() if name != "byzccl/altered_gradients"}
        return shown | {"byzccl/suspects": float(sum(bool(x.suspicion) for x in self.ranks))}

    @property
    def title(self) -> str:
        rule = self.rule if self.enforced else f"{self.rule} (not enforced)"
        n = len(self.ranks)
        more = f" in {self.subgroups} subgroups" * (self.subgroups > 1)
        return f"{rule or 'verification only'}, {n} {self.kind}{'s' * (n != 1)}{more}"

    @property
    def pace(self) -> float:
        """The recent rate in steps per second."""
        span = self.times[-1] - self.times[0] if self.times else 0.0
        return (len(self.times) - 1) / span if span > 0 else 0.0

    def other_alarms(self) -> list[Alarm]:
        """Returns those that `faults`, `collectives` and the states of `ranks` do not describe."""
        faulty = {each.rank for each in self.faults if each.run == self.run}

        def is_described(alarm: Alarm) -> bool:
            if alarm.row is None:
                return alarm.event == "collective"
            if alarm.row == ELSEWHERE:
                return faulty.issuperset(alarm.job_ranks)
            return bool(self.ranks[alarm.row].state)

        return [each for each in self.alarms.values() if not is_described(each)]

    def follow(self, before: RunView, number: int) -> None:
        """Takes over what the earlier runs of the file have shown."""
        self.run, self.faults, self.history = number, before.faults, before.history
        self.collectives, self.earlier_alarms = before.collectives, before.earlier_alarms
        if number == before.run:
            return
        if alarms := before.other_alarms():
            self.earlier_alarms = before.run, alarms
        if before.life.writes_end and not before.life.outcome:
            said = "the log of this run breaks off, so it was killed or has crashed"
            before._break = Event(before.run, before.life.last_time, before.step, said)
            self.history.append(before._break)

    def _go_on(self) -> None:
        if self._break is not None and self._break in self.history:
            self.history.remove(self._break)
        self._break = None

    def add(self, entry: Entry) -> None:
        self._go_on()
        self.life.add(entry)
        if "metrics" in entry:
            self.metrics = dict(entry["metrics"])
        match entry["event"]:
            case "watch":
                self.policy = str(entry["policy"])
            case "alive":
                self.step = int(entry["step"])
            # The step of a warning may predate a checkpoint, and must not count as a run's first.
            case event if event in ("warning", "saved") or entry.get("step") is None:
                self._add_warning(entry)
            case _:
                self._add_finding(entry)

    def _add_warning(self, entry: Entry) -> None:
        self.alarms.add(entry, None)
        if entry.get("said"):
            self._note(entry, str(entry["said"]))
        for rank in entry.get("job_ranks", ()) if _is_alarm(entry) else ():
            if rank in self.places:
                row = self.places[rank] * len(self.ranks) // len(self.devices)
                self.ranks[row].named_in = entry["code"]

    def _add_finding(self, entry: Entry) -> None:
        step, said = int(entry["step"]), str(entry.get("said", ""))
        line, row = f"step {step}: {said}", None
        self.unseen = str(entry.get("unseen", self.unseen))
        if self.first_step is None:
            self._begin(entry)
        seen = str(entry.get("seen", said))
        if entry.get("failed"):
            self.failed_at = step
        match entry["event"]:
            case "check":
                self.alarms.take_back(None, "missed")
                self.last_clean_step = entry["last_clean_step"]
                self.last_clean_time = _clean_time(entry)
                self.last_clean_optimizer_step = entry.get("last_clean_optimizer_step")
                self.wrong_collective_step = entry.get("wrong_collective_step")
                self.failed_at = None if entry.get("passed", True) else step
            case "collective":
                self._add_collective(entry)
                self.said += [line] * bool(said)
            case "suspect":
                rank = self.ranks[row := entry["rank"]]
                state = "ignored" if self.policy == "ignore" else "suspect"
                rank.suspicion, rank.evidence = f"{state} since step {step}", seen
                self.suspected.add(entry["rank"])
                self.said.append(line)
            case "verdict" if entry["outcome"] == "healthy":
                return
            case "verdict":
                self._add_verdict(entry, row := self._row(entry))
                self.said.append(line)
            case "damaged":
                rank = self.ranks[row := entry["rank"]]
                rank.damaged_at, rank.evidence = step, rank.evidence or seen
                rank.is_repaired = False
            case "repaired":
                self.ranks[entry["rank"]].is_repaired = True
                self.alarms.note_repair(entry["job_ranks"][0])
            case "discarded" if said:
                self.said.append(line)
            case "stopped":
                causes = {"device": "a device is faulty", "collective": "collectives are wrong"}
                cause = causes.get(entry.get("outcome", "device"), "the model may be damaged")
                self.has_stopped, said = True, f"the job stops, because {cause}"
            case "continued":
                self.has_stopped, said = (
                    False,
                    "the job continues after damage or a wrong collective",
                )
            case "withdrawn":
                self.alarms.withdraw(ELSEWHERE, entry["job_rank"])
                self._keep_faults(entry)
            case "well":
                self.ranks[entry["rank"]].suspicion = ""
                self.alarms.take_back(entry["rank"], "suspect")
            case "released":
                self._release(entry["rank"])
                self._keep_faults(entry)
                said = f"{self.kind} {entry['rank']} is released"
        self.alarms.add(entry, row)
        if not self.steps:
            self.step = step
        if said:
            self._note(entry, said)

    def _note(self, entry: Entry, said: str) -> None:
        step = self.step if entry.get("step") is None else entry["step"]
        event = Event(self.run, float(entry["time"]), step, said, _is_alarm(entry))
        for lines in self.history, self.said:
            if len(lines) > 2 * _MOST_EVENTS:
                del lines[:-_MOST_EVENTS]
        if not self.history or self.history[-1]._replace(time=event.time) != event:
            self.history.append(event)

    def _begin(self, entry: Entry) -> None:
        self.first_step = step = entry["step"]
        if self.run > 1 and self.is_whole:
            self._note(entry | {"code": ""}, f"run {self.run} begins: {self.title}")
            # Without a rule, steps are those of the process, unless the program restores them.
            incidents: list[Fault | WrongCollectives] = [*self.faults, *self.collectives]
            for fault in incidents if self.rule or step else ():
                fault.resumed_at = step if fault.resumed_at is None else min(step, fault.resumed_at)

    def _row(self, verdict: Entry) -> int:
        """Without the start entry, the reader cannot know how many ranks a row has."""
        row = ELSEWHERE if verdict["row"] is None else int(verdict["row"])
        return min(row, len(self.ranks) - 1) if self.began is None else row

    def _add_verdict(self, entry: Entry, row: int) -> None:
        machine = _machine(entry)
        rank = RankView(machine) if row == ELSEWHERE else self.ranks[row]
        if rank.verdict != "device":
            rank.verdict, rank.verdict_step = str(entry["outcome"]), entry["step"]
            if rank.verdict in _STATES:
                rank.evidence = entry["reason"]
        number = entry["rank"] if entry.get("job_rank") is None else entry["job_rank"]
        is_known = any((each.run, each.rank) == (self.run, number) for each in self.faults)
        if entry["outcome"] != "device" or is_known:
            return
        facts = entry if "left_out" in entry else _facts_of_old_warning(entry["said"])
        rank.left_out |= bool(facts["left_out"])
        if rank.left_out and row != ELSEWHERE:
            self._left_out.add(row)
        clean = _last_clean(entry)
        self.faults.append(Fault(
            self.run, row, number, machine, entry["step"], float(entry["time"]), entry["reason"],
            is_left_out=bool(facts["left_out"]), owns_shard=bool(facts["owns_shard"]),
            unit=entry["remark"], unseen=self.unseen, **clean_fields(clean),
        ))  # fmt: skip

    def _add_collective(self, entry: Entry) -> None:
        if not self.collectives or self.collectives[-1].run != self.run:
            clean = _last_clean(entry)
            self.collectives.append(WrongCollectives(
                self.run, entry["step"], float(entry["time"]), entry["reason"],
                entry["differing_ranks"], unit=entry["remark"], **clean_fields(clean),
            ))  # fmt: skip
        wrong = self.collectives[-1]
        if entry.get("said") and "rare_fault" in entry:
            wrong.unit = entry["remark"]
        wrong.checks += entry["step"] != wrong.last_step
        wrong.last_step = entry["step"]

    def _release(self, row: int) -> None:
        rank = self.ranks[row]
        rank.suspicion, rank.verdict, rank.left_out, self.has_stopped = "", "", False, False
        rank.damaged_at = self.failed_at = None
        self._left_out.discard(row)
        self.alarms.take_back(row)

    def _keep_faults(self, entry: Entry) -> None:
        """The reader adds the faults that remain after such an entry."""
        ranks, devices = entry["faulty_ranks"], entry["faulty_devices"]
        self.faults = [
            x
            for x in self.faults
            if (x.rank in ranks if x.run == self.run else x.machine in devices)
        ]

    def add_steps(self, steps: _C.StepFold) -> None:
        """Raises ValueError if they have another number of ranks than the run."""
        self._go_on()
        times, newest = steps.times, steps.last_scores
        first = {"event": "step", "time": times[0], "step": steps.first_step}
        rows = range(0, len(self.ranks), self.subgroups)
        if len(newest) != len(rows):
            raise ValueError(
                f"step {steps.first_step} has {len(newest)} ranks, but its run started with "
                f"{len(rows)}: a start entry is lost, or two jobs write to this log"
            )
        self.life.add_steps(times)
        if self.first_step is None:
            self._begin(first)
        for k in steps.lost:
            if k in range(len(self.ranks)) and self.ranks[k].lost_at is None:
                self.ranks[k].lost_at = steps.first_step
                self._note(first, f"{self.kind} {k} ({self.ranks[k].machine}) is lost")
        self.step, self.steps = steps.last_step, self.steps + len(times)
        self.times += times
        self.metrics = steps.metrics or self.metrics
        self.not_finite = [rows[k] for k in steps.last_not_finite]
        totals = steps.farthest, steps.waited, steps.not_finite, steps.excluded, steps.flagged
        for k, score, farthest, waited, not_finite, excluded, flagged in zip(
            rows, newest, *totals, strict=True
        ):
            rank = self.ranks[k]
            rank.times_farther = None if math.isnan(score) else score
            rank.farthest = max(rank.farthest, farthest)
            rank.waited += waited
            rank.not_finite += not_finite
            rank.excluded += 0 if k in self._left_out else excluded
            rank.flagged += flagged
        for k in self._left_out:
            self.ranks[k].excluded += len(times)


def _last_clean(fault: Entry) -> Moment | None:
    """The reader adds this field, and "remark"."""
    return None if fault["last_clean"] is None else Moment(*fault["last_clean"])


def _is_alarm(entry: Entry) -> bool:
    return entry.get("code") in MESSAGES and bool(MESSAGES[entry["code"]].alarm)


def _clean_time(entry: Entry) -> float | None:
    return None if entry.get("last_clean_time") is None else float(entry["last_clean_time"])


def _facts_of_old_warning(said: str) -> Entry:
    """Up to 0.4.0, a log has these facts only in the text of the warning."""
    return {
        "left_out": "; its gradient no longer counts" in said,
        "owns_shard": "; it still owns a shard" in said,
    }


def _machine(fields: Entry) -> Machine:
    return Machine(str(fields["host"]), str(fields["gpu"]))


def started(entry: Entry, before: RunView | None) -> RunView:
    """Returns the view of the run with that start entry, which follows `before` in its file."""
    machines, is_repeated = list(map(_machine, entry["ranks"])), "repeated" in entry
    view = RunView(entry["rule"], entry["policy"], list(map(RankView, machines)))
    # Logs of earlier versions lack these two fields, and "flagged" in their steps.
    view.kind, view.enforced = entry.get("kind", "rank"), entry.get("enforced", True)
    view.devices = machines if view.kind == "rank" else [*map(_machine, entry.get("devices", ()))]
    view.began, view.is_whole = entry.get("time"), not is_repeated
    view.subgroups = max(1, int(entry.get("subgroups", 1)))
    view.life.writes_end = bool(entry.get("writes_end"))
    view.life.add(entry)
    places = range(len(view.devices))
    view.places = dict(zip(entry.get("job_ranks", places), places, strict=False))
    if before is not None:
        view.follow(before, before.run + 1)
    return view


def without_start(steps: _C.StepFold, before: RunView | None) -> RunView:
    ranks = [RankView(Machine.parse("")) for _ in steps.last_scores]
    view = RunView("unknown rule", "unknown", ranks, is_whole=False)
    if before is not None:
        view.follow(before, before.run + 1)
    return view
