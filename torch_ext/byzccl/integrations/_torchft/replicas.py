# SPDX-License-Identifier: MIT
"""Compares the replica groups of a quorum, and lets torchft heal a damaged one."""

from __future__ import annotations

from collections.abc import Callable

from torchft.manager import Manager

from byzccl._health.record import Ranks
from byzccl._health.replica_comparison import Replica, ReplicaComparison
from byzccl.errors import Error


class GroupReplicas(ReplicaComparison):
    """A damaged group skips a commit. It is then behind, and torchft sends it another's state."""

    def __init__(self, manager: Manager, replica: Callable[[], Replica], ranks: Ranks) -> None:
        super().__init__(replica, ranks.own, [range(len(ranks.machines))])
        self._manager = manager

    def _can_heal(self) -> bool:
        """The step in which a group recovers may fail too, for lack of participants."""
        return self._manager._max_retries not in (0, 1)

    def prevent_commit(self) -> bool:
        """Returns whether this group is damaged, and so skips a step that the others commit."""
        repair, self._repair = self._repair, None
        if repair is None or self._rank not in repair.damaged or self._manager.errored():
            return False
        self._manager.report_error(Error("this group's replica is damaged"))
        return True
