# SPDX-License-Identifier: MIT
"""Decides when a suspect of the watch is probed, and words the verdict if its device is right."""

from __future__ import annotations

from byzccl._base.verdict import Diagnosis
from byzccl._monitor.watch.rank_watch import Watch
from byzccl._monitor.watch.suspicion import RankRecord

_LEAST_PAUSE = 8
"""The steps after which a suspect is probed again at the earliest."""


class Suspects:
    """A suspect is due when it is new, and again after growing pauses while it stays an outlier.

    Its device may break later, or its fault may not strike in every pass.
    """

    def __init__(self) -> None:
        self._probed: dict[int, tuple[int | None, int]] = {}
        """For each row of the watch: the step at which it became a suspect, and the next one."""

    def due(self, watch: Watch) -> list[RankRecord]:
        found, step = [], watch._suspicion.next_step
        for record in watch._unconfirmed_suspects():
            since, again = self._probed.get(record.rank, (None, 0))
            if since != record.suspect_since or (step >= again and record.streak):
                found.append(record)
        return found

    def mark(self, watch: Watch, record: RankRecord) -> None:
        """Notes that the suspect has been probed."""
        step = watch._suspicion.next_step
        age = step - (record.suspect_since or 0)
        self._probed[record.rank] = record.suspect_since, step + max(_LEAST_PAUSE, age)


def without_replay(record: RankRecord, k: int) -> Diagnosis:
    """Returns the finding on a suspect whose device is right, if its bad step was not repeated.

    It became a suspect after `k` bad steps.
    """
    right = "its device computes the same results as the other ranks"
    if record.only_warns or max(record.streak, record.zeros) >= k:
        return Diagnosis("data", f"{right}, so look at its data and at code outside of the model")
    return Diagnosis("inconclusive", f"{right}, so the cause is a batch or a fault that has passed")
