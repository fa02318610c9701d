# SPDX-License-Identifier: MIT
"""Finds and compares the replicas of a job of which only the optimizer is known."""

from __future__ import annotations

import logging
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import chain
from statistics import mode

import torch
from torch.distributed import Store
from torch.optim import Optimizer

from byzccl._health.record import Health
from byzccl._health.replica_comparison import (
    Replica,
    ReplicaComparison,
    Tensors,
    positions,
    short_hash,
)
from byzccl._health.replica_vote import Key
from byzccl._torch.c10d import count_collectives
from byzccl._verify.checks import Checks
from byzccl._verify.replica_exchange import ReplicaExchange

_SAMPLES = 9
_MOST_UNREAD = 2
"""Later checks compare nothing until these are read, so no rank removes a key that is needed."""


def _samples_in(summary: str) -> list[str]:
    return summary.split("-")[3:]


def _columns_of(summaries: Mapping[int, str]) -> list[list[int]]:
    columns: dict[int, list[int]] = {}
    holders = defaultdict[str, list[int]](list)  # By sample: the first ranks of their columns.
    for rank, summary in summaries.items():
        own = _samples_in(summary)
        counts = Counter(chain.from_iterable(holders[sample] for sample in own))
        first = next((k for k, count in counts.most_common(1) if 2 * count > len(own)), rank)
        columns.setdefault(first, []).append(rank)
        for sample in own if first == rank else ():
            holders[sample].append(rank)
    return list(columns.values())


class ObservedReplicas(ReplicaComparison):
    """Ranks are replicas if most of the sampled parameters agree in the first check."""

    def __init__(
        self,
        optimizer: Callable[[], Optimizer | None],
        store: Store,
        rank: int,
        size: int,
        every: int,
        checks: Checks,
    ) -> None:
        self.exchange = ReplicaExchange(store, rank, size, every)
        self._optimizer, self._verified = optimizer, checks.core.operators
        super().__init__(self._held, rank, [[rank]])
        self._is_on, self._has_columns = size > 1, False
        self._earlier_collectives = count_collectives()
        self._collectives = 0
        """A checksum of how many more had begun at the end of each step."""

    def _parameters(self) -> dict[str, torch.Tensor]:
        optimizer = self._optimizer()
        return {
            f'param_groups[{g}]["params"][{k}]': parameter
            for g, group in enumerate(() if optimizer is None else optimizer.param_groups)
            for k, parameter in enumerate(group["params"])
            if parameter.requires_grad
        }

    def _held(self) -> Replica:
        optimizer, parameters = self._optimizer(), self._parameters()
        trained = {id(each) for each in parameters.values() if each.grad is not None}
        return Replica(parameters, [] if optimizer is None else [optimizer], trained)

    def _position(self) -> int:
        return self._collectives

    def _may_join(self, summaries: Mapping[int, str]) -> Collection[int]:
        """A rank without data runs collectives, but takes no steps. Gloo also counts send()."""
        calls = positions(summaries)
        usual = mode(calls.values())
        return [rank for rank, own in calls.items() if own != usual]

    def _tensors(self, replica: Replica) -> Tensors:
        held = replica.tensors()
        # An embedding with max_norm rewrites the rows of its batch, and any matrix may be that one.
        renorms = "aten::embedding_renorm_" in self._verified()["unknown"]
        return {key: x for key, x in held.items() if key.state or x.dim() != 2 or not renorms}

    def after_step(self, step: int) -> None:
        """Call it before the verifier publishes the step's results."""
        count = count_collectives() - self._earlier_collectives
        self._collectives = zlib.crc32(f"{count},".encode(), self._collectives)
        if self._is_on and len(self.exchange.unread) < _MOST_UNREAD:
            self.exchange.post_if_due(self, step)

    def after_check(self, health: Health, checked: int) -> None:
        """Call it when the results of all ranks for the step `checked` have arrived."""
        for step in list(self.exchange.unread):
            if self._is_on and step <= checked:
                self.exchange.compare(self, health, step)
        if not self._is_on:
            health.last_equal_step = None

    def _samples(self, sums: Sequence[tuple[Key, str]]) -> list[str]:
        names = [] if self._has_columns else [key.parameter for key, _ in sums if not key.state]
        sampled = names[:: len(names) // _SAMPLES + 1]
        return [short_hash([x for x in sums if x[0].parameter == name]) for name in sampled]

    def differ(self, summaries: Mapping[int, str]) -> list[int]:
        if not self._has_columns:  # They are final only in compare(), which all ranks reach alike.
            self._arrange(_columns_of(summaries))
        return super().differ(summaries)

    def compare(
        self, health: Health, step: int, summaries: Mapping[int, str], details: Mapping[int, str]
    ) -> bool:
        # With manual steps, a check may precede the optimizer's first step.
        if not self._has_columns and any(map(_samples_in, summaries.values())):
            self._arrange(_columns_of(summaries))
            self._is_on, self._has_columns = len(self._columns) < len(summaries), True
            if not self._is_on and self._rank == 0:
                logging.getLogger("byzccl").info("no two ranks are replicas, so none are compared")
        return super().compare(health, step, summaries, details)
