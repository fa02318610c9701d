# SPDX-License-Identifier: MIT
"""Finds and compares the replicas of a job of which only the optimizer is known."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

import torch
from torch.distributed import Store
from torch.optim import Optimizer

from byzccl._health.record import Health
from byzccl._health.replica_comparison import Repair, ReplicaComparison, Tensors, with_state
from byzccl._torch.tensors import local_part
from byzccl._verify.replica_exchange import ReplicaExchange

_MOST_RANKS = 256
"""Each rank reads the checksums of all, which would overload the store of a larger job."""
_MOST_UNREAD = 2
"""Later checks compare nothing until these are read, so no rank removes a key that is needed."""


class ObservedReplicas(ReplicaComparison):
    """Ranks are replicas of each other if they agree in every bit in the first check."""

    def __init__(
        self,
        optimizer: Callable[[], Optimizer | None],
        store: Store,
        rank: int,
        size: int,
        every: int,
    ) -> None:
        super().__init__(self._held, rank, [[rank]])
        self.exchange = ReplicaExchange(store, rank, every)
        self._optimizer = optimizer
        self._is_on, self._has_columns = 1 < size <= _MOST_RANKS, False

    def _parameters(self) -> dict[str, torch.Tensor]:
        optimizer = self._optimizer()
        return {
            f'param_groups[{g}]["params"][{k}]': parameter
            for g, group in enumerate(() if optimizer is None else optimizer.param_groups)
            for k, parameter in enumerate(group["params"])
            if parameter.requires_grad
        }

    def _held(self) -> Tensors:
        optimizer = self._optimizer()
        return {} if optimizer is None else with_state(self._parameters(), [optimizer])

    def has_sharded_optimizer(self) -> bool:
        return any(local_part(each).shape != each.shape for each in self._parameters().values())

    def after_step(self, step: int) -> None:
        """Call it before the verifier publishes the step's results."""
        if self._is_on and len(self.exchange.unread) < _MOST_UNREAD:
            self.exchange.post_if_due(self, step)

    def after_check(self, health: Health, checked: int) -> None:
        """Call it when the results of all ranks for the step `checked` have arrived."""
        for step in list(self.exchange.unread):
            if self._is_on and step <= checked:
                self.exchange.compare(self, health, step)
        if not self._is_on:
            health.last_equal_step = None

    def compare(
        self, health: Health, step: int, summaries: Mapping[int, str], details: Mapping[int, str]
    ) -> bool:
        if not self._has_columns:
            alike = defaultdict[str, list[int]](list)
            for rank, summary in summaries.items():
                alike[summary].append(rank)
            self._arrange(list(alike.values()))
            self._is_on, self._has_columns = len(alike) < len(summaries), True
        return super().compare(health, step, summaries, details)

    def _record(self, health: Health, step: int, repairs: Sequence[Repair]) -> None:
        """Only a faulty optimizer damages most parameters, and verification sees that itself."""
        apart = [
            rank
            for repair in repairs
            for rank, keys in repair.damaged.items()
            if health.verdict(rank) is None
            and len({key.parameter for key in keys})
            > max(1, len({key.parameter for key in repair.shared}) / 2)
        ]
        if not apart:
            super()._record(health, step, repairs)
            return
        self._is_on = False
        health.ended(
            step,
            f"replicas are no longer compared, because {health.ranks.name(apart)} has other values "
            "in most parameters. That is expected under Join; otherwise use check_replicas()",
        )
