# SPDX-License-Identifier: MIT
"""Summarises the log of a watch by rank."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from byzccl._watch.run_log import Entry
from byzccl.machine import Machine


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
    state: str = ""
    """A status such as "suspect since step 7"; empty for a healthy rank."""
    flagged: int = 0
    """Steps in which the rule treated it as an outlier."""


@dataclass
class RunView:
    """One run."""

    rule: str
    policy: str
    ranks: list[RankView]
    steps: int = 0
    """The number of logged steps."""
    step: int = 0
    """The newest step."""
    said: list[str] = field(default_factory=list)
    """A line for each time that a rank became a suspect, and for each verdict of a replay."""
    exceeded: str = ""
    """The evidence, if there were more suspects than the rule tolerates."""
    times: deque[float] = field(default_factory=lambda: deque(maxlen=50))
    """The timestamps of the newest steps."""
    kind: str = "rank"
    """What the entries of `ranks` are: "rank", "replica" or "voter"."""
    enforced: bool = True

    @property
    def title(self) -> str:
        rule = self.rule if self.enforced else f"{self.rule} (not enforced)"
        return f"{rule}, {len(self.ranks)} {self.kind}s"

    @property
    def pace(self) -> float:
        """The recent rate in steps per second."""
        span = self.times[-1] - self.times[0] if self.times else 0.0
        return (len(self.times) - 1) / span if span > 0 else 0.0

    def add(self, entry: Entry) -> None:
        match entry["event"]:
            case "step":
                self._add_step(entry)
            case "suspect":
                state = "ignored" if self.policy == "ignore" else "suspect"
                self.ranks[entry["rank"]].state = f"{state} since step {entry['step']}"
                self.said.append(f"step {entry['step']}: {entry['said']}")
            case "verdict" if entry["outcome"] != "healthy":
                self.said.append(f"step {entry['step']}: {entry['said']}")
            case "exceeded":
                self.exceeded = f"step {entry['step']}: {entry['said']}"
            case "well" | "released":
                self.ranks[entry["rank"]].state = ""

    def _add_step(self, entry: Entry) -> None:
        if (count := len(entry["times_farther"])) != len(self.ranks):
            raise ValueError(
                f"step {entry['step']} has {count} ranks, but its run started with "
                f"{len(self.ranks)}: a start entry is lost, or two jobs write to this log"
            )
        self.steps += 1
        self.step = entry["step"]
        self.times.append(entry["time"])
        for k, rank in enumerate(self.ranks):
            rank.times_farther = entry["times_farther"][k]
            rank.farthest = max(rank.farthest, rank.times_farther or 0.0)
            rank.waited += entry["waited"][k]
            rank.not_finite += k in entry["not_finite"]
            rank.excluded += k in entry["excluded"]
            rank.flagged += k in entry.get("flagged", ())


def follow(entries: Iterable[Entry], view: RunView | None = None) -> RunView | None:
    """Adds the entries to `view` and returns it; None if no run has started yet.

    A file may hold several runs in sequence, and each start entry begins a new view. Raises
    ValueError for entries that no watch has written, and for steps without any start.
    """
    has_steps = False
    for entry in entries:
        has_steps |= entry["event"] == "step"
        try:
            if entry["event"] == "start":
                machines = (Machine(rank["host"], rank["gpu"]) for rank in entry["ranks"])
                view = RunView(entry["rule"], entry["policy"], [RankView(m) for m in machines])
                # Logs of earlier versions lack these two fields, and "flagged" in their steps.
                view.kind, view.enforced = entry.get("kind", "rank"), entry.get("enforced", True)
            elif view is not None:
                view.add(entry)
        except (KeyError, IndexError, TypeError) as error:
            raise ValueError(f"no entry of a watch: {str(entry)[:80]}") from error
    if view is None and has_steps:
        raise ValueError("the log has steps, but its first line, the start entry, is missing")
    return view
