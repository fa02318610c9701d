# SPDX-License-Identifier: MIT
"""What the checks in a run log say about the model at any time, across the job's restarts."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Literal, TypeAlias

from byzccl._views.entries import Entry
from byzccl.machine import Machine

Status: TypeAlias = Literal["clean", "unchecked", "may be damaged"]

_UNLOGGED_STEPS = 3
"""A run may have taken this many steps more than its log shows, because entries come late."""


class RunChecks:
    """The checks of one run."""

    def __init__(self, start: Entry, devices: Sequence[Machine], earlier: list[RunChecks]) -> None:
        """`start` is the run's start entry, and is empty if the log lacks it."""
        self.began = float(start.get("time", -math.inf))
        self.runs = [*earlier, self]
        self.first_step: int | None = None
        self.clean_step: int | None = None
        """The last clean step among this run's own checks."""
        self.clean_time = -math.inf
        self.clean_optimizer_step: int | None = None
        self._devices: set[Machine] = set(devices)
        self._faulty = set[Machine]()
        if earlier and earlier[-1]._devices == self._devices:  # This saves memory in a large job.
            self._devices = earlier[-1]._devices
        self._unlogged = int(start.get("verify_every", 0)) + _UNLOGGED_STEPS
        self._last_step = 0
        self._parent: RunChecks | None = None
        """The run from whose checkpoint this one has resumed."""
        self.began_damaged = False
        self._has_passed = False
        self._has_ended_damaged = False
        """Another rank may have logged that before rank 0 has logged its last check."""
        self._failed_since: float | None = None
        """`clean_time`, if the newest check has failed."""
        self._failures: list[tuple[float, float]] = []
        """The times between two passed checks at which the model may have been damaged."""
        self._recent: deque[tuple[int, float]] = deque(maxlen=32)
        self._times: dict[int, float] = {}
        """When the checks began. Logs of 0.4.0 show that only by their entries for steps."""

    def add(self, entry: Entry) -> None:
        """Takes an entry that has a step."""
        step = int(entry["step"])
        if self.first_step is None or entry["event"] == "resumed":
            self._begin(step)
        self._last_step = max(self._last_step, step)
        match entry["event"]:
            case "step" | "bare step":
                self._recent.append((step + 1, float(entry["time"])))
            case "check":
                self._add_check(step, entry)
            case "verdict" if entry["outcome"] == "device":
                self._faulty.add(Machine(str(entry["host"]), str(entry["gpu"])))
                self._fail()
            case event if entry.get("failed", event in ("damaged", "collective")):
                self._fail()
                self._has_ended_damaged |= bool(entry.get("is_last"))

    def _begin(self, step: int) -> None:
        """Several runs may have saved this step, and the newest has replaced the others' files."""
        self.first_step = step
        before = [run for run in self.runs if run.first_step is not None and run.first_step < step]
        reached = [run for run in before if step <= run._last_step + run._unlogged]
        if before:
            self._parent = parent = (reached or before)[-1]
            is_late = not self.clean_parent() and self._after_checks(parent) == "may be damaged"
            self.began_damaged = parent.began_damaged or is_late

    def clean_parent(self) -> RunChecks | None:
        """Returns the earlier run that has found the first step of this one clean, if any."""
        if (parent := self._parent) is None or parent.began_damaged or parent.clean_step is None:
            return None
        return parent if (self.first_step or 0) <= parent.clean_step else None

    def _add_check(self, step: int, entry: Entry) -> None:
        clean, has_passed = entry["last_clean_step"], bool(entry.get("passed"))
        if "last_clean_time" not in entry:
            self._times[step] = dict(self._recent).get(step, -math.inf)
        self._has_passed |= has_passed
        self.clean_step, self.clean_time = None, -math.inf
        if self._has_passed and clean is not None and clean >= (self.first_step or 0):
            self.clean_step = int(clean)
            self.clean_optimizer_step = entry.get("last_clean_optimizer_step")
            self.clean_time = float(
                entry.get("last_clean_time") or self._times.get(clean, -math.inf)
            )
        has_wrong_data = entry.get("wrong_collective_step") is not None
        if (
            has_wrong_data
            or self._has_ended_damaged
            or not (has_passed or entry.get("inconclusive"))
        ):
            self._fail()
        elif self._failed_since is not None and self.clean_step == step:
            self._failures.append((self._failed_since, self.clean_time))
            self._failed_since = None

    def _fail(self) -> None:
        since = math.inf if self._failed_since is None else self._failed_since
        self._failed_since = min(since, self.clean_time)

    def status(self, saved: float) -> Status:
        """Judges a checkpoint that this run or an earlier one has saved at that Unix time."""
        run = next((run for run in reversed(self.runs) if run.began <= saved), None)
        if run is None:
            return "unchecked"
        if run.began_damaged or any(start < saved <= end for start, end in run._failures):
            return "may be damaged"
        until = run.clean_time if run._failed_since is None else run._failed_since
        return "clean" if saved <= until else self._after_checks(run)

    def _after_checks(self, run: RunChecks) -> Status:
        """Judges the steps after a run's last clean check, by the next check of its devices."""
        if run._failed_since is not None:
            return "may be damaged"
        for later in self.runs[len(run.runs) :]:
            if later.clean_step is not None:
                # A run that has resumed from an older checkpoint has not seen the newer values.
                has_continued = later._parent is run and (later.first_step or 0) > run._last_step
                is_checked = has_continued and run._has_passed and run._devices <= later._devices
                return "clean" if is_checked else "unchecked"
            if later._failed_since is not None and run._devices & (later._faulty or later._devices):
                return "may be damaged"
        return "unchecked"
