# SPDX-License-Identifier: MIT
"""What a robustified model knows of its job: the voters, their health and the count of steps."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from byzccl._health.record import Health
from byzccl._training.voters import Voters

Suspects: TypeAlias = set[tuple[int, int | None]]
"""The suspects without the verdict "device", each with the step at which it became one."""


class Job:
    """Robust owns it, and shares it with its watch, its prober and its verifier.

    The watch processes the last steps when Robust is destroyed, so nothing here may keep Robust
    alive.
    """

    def __init__(self, voters: Voters, begun: Callable[[], int]) -> None:
        """`begun` counts the reductions of this process, without a wait for the device."""
        self.voters = voters
        self.health = Health(voters.ranks())
        self.first = 0
        """The job's number of the step that the reducer numbers 0."""
        self.is_watched = False
        """Whether a watch processes the steps, and so calls `after_step`."""
        self.is_replayed = False
        """Whether a CUDA graph has captured a step. Its replays are not counted here."""
        self.has_ended = False
        """Whether Robust is destroyed, or the process is exiting."""
        self.before_step: list[Callable[[Job], object]] = []
        """They run before each forward pass."""
        self.after_step: list[Callable[[Job, int, Suspects], object]] = []
        """They get each step that the watch has processed."""
        self._begun = begun
        self._earlier = 0

    def next_step(self) -> int:
        """Returns the job's number of the next step, without a wait for the device."""
        return self.first + self._earlier + self._begun()

    def align(self, passes: int) -> None:
        """Takes the reducer's count of steps, after it has loaded one or a step has failed."""
        self._earlier = passes - self._begun()

    def regroup(self, voters: Voters) -> None:
        """Continues among other processes."""
        self.voters = voters
        self.health.regroup(voters.ranks())
