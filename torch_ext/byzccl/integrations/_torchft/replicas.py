# SPDX-License-Identifier: MIT
"""Compares the replica groups of a quorum, and lets torchft heal a damaged one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torchft.manager import Manager

from byzccl._monitor.model import Model
from byzccl._monitor.monitor import Monitor
from byzccl._monitor.sources.replica_comparison import Held
from byzccl._monitor.sources.replica_guard import ModelReplicas
from byzccl.errors import Error


class GroupReplicas(ModelReplicas):
    """A damaged group skips a commit. It is then behind, and torchft sends it another's state."""

    def __init__(
        self, manager: Manager, model: Callable[[], Model], earlier: GroupReplicas | None
    ) -> None:
        """The metrics continue those of the `earlier` quorum."""
        super().__init__(model)
        self._earlier: dict[str, float] = {} if earlier is None else earlier.metrics()
        self._manager, self._is_damaged = manager, False
        self._trusts_groups = True

    def _held(self, monitor: Monitor) -> dict[str, Held]:
        """A group whose last step has failed keeps older values until the next quorum."""
        self._trusts_groups = monitor.settings.trusts_ranks
        return {} if self._manager.errored() else super()._held(monitor)

    def metrics(self) -> dict[str, float]:
        return {name: x + self._earlier.get(name, 0) for name, x in super().metrics().items()}

    def _learn(self, monitor: Monitor, step: int, outcome: Mapping[str, Any]) -> None:
        self._is_damaged = any(monitor.ranks.own in x.wanted for x in self._core.take_repairs())

    def can_repair(self) -> bool:
        """The step in which a group recovers may fail too, for lack of participants.

        torchft takes the state from one other group, which an attacker must not get to be.
        """
        return self._trusts_groups and self._manager._max_retries not in (0, 1)

    def prevent_commit(self) -> bool:
        """Returns whether this group is damaged, and so skips a step that the others commit."""
        is_damaged, self._is_damaged = self._is_damaged, False
        if not is_damaged or self._manager.errored():
            return False
        self._manager.report_error(Error("this group's replica is damaged"))
        return True
