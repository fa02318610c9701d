# SPDX-License-Identifier: MIT
"""Compares the replicas in each check of the devices.

Unlike check_replicas(), the comparison runs no collective: its checksums travel with the check's
other results. So it cannot stall a job whose ranks take different numbers of passes.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch

from byzccl import _C
from byzccl._health.checksums import digests, values_of
from byzccl._health.record import Health
from byzccl._health.replica_vote import Checksums, Key, Vote

Tensors = dict[Key, torch.Tensor]


def timed(store: torch.distributed.Store) -> _C.TimedStore:
    """Returns the store as checks use it: with a timeout, and over torch's own connection."""
    return _C.TimedStore(store, 5000, may_connect=False)


def short_hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def with_state(
    parameters: Mapping[str, torch.Tensor], optimizers: Sequence[torch.optim.Optimizer]
) -> Tensors:
    """Returns the local values of the parameters, and of what the optimizers keep for them."""
    found = {}
    for name, parameter in parameters.items():
        held = {"": parameter}
        for optimizer in optimizers:
            # Use get(), because indexing this defaultdict would create an entry.
            if isinstance(state := optimizer.state.get(parameter), Mapping):
                held |= {str(key): value for key, value in state.items()}
        for key, value in sorted(held.items()):
            if isinstance(value, torch.Tensor) and (values := values_of(value)) is not None:
                found[Key(name, key, values.nbytes)] = values
    return found


def _parse(text: str) -> Checksums:
    """The text is untrusted. Raises ValueError and TypeError."""
    rows = json.loads(text)
    return {Key(str(name), str(state), int(size)): int(sum_) for name, state, size, sum_ in rows}


class Repair(NamedTuple):
    source: int
    damaged: Mapping[int, Sequence[Key]]
    shared: Sequence[Key]
    """All tensors that should be equal."""


class ReplicaComparison:
    """Implements byzccl._health.record.Replicas. Only subclasses can heal."""

    def __init__(
        self, tensors: Callable[[], Tensors], rank: int, columns: Sequence[Sequence[int]]
    ) -> None:
        """The ranks of each column hold the same part of the model."""
        self._tensors, self._rank = tensors, rank
        self._repair: Repair | None = None
        """What the last comparison has left to heal in this rank's column."""
        self._arrange(columns)

    def _arrange(self, columns: Sequence[Sequence[int]]) -> None:
        self._columns, self._votes = columns, [Vote() for _ in columns]
        self._own = next(index for index, ranks in enumerate(columns) if self._rank in ranks)

    def has_sharded_optimizer(self) -> bool:
        return False

    def checksums(self) -> tuple[str, str]:
        tensors = self._tensors()
        # The order of memory needs no copy of a tensor in channels_last.
        flat = [t if t.is_contiguous() else t.permute(t.dim_order()) for t in tensors.values()]
        sums = list(zip(tensors, digests(flat), strict=True))
        return self._summary(sums), json.dumps([(*key, value) for key, value in sums])

    def _summary(self, sums: Sequence[tuple[Key, int]]) -> str:
        return short_hash([each for each in sums if self._votes[self._own].is_shared(each[0])])

    def differ(self, summaries: Mapping[int, str]) -> list[int]:
        columns = ([rank for rank in column if rank in summaries] for column in self._columns)
        firsts = ({summaries[rank]: rank for rank in reversed(column)} for column in columns)
        return [rank for first in firsts if len(first) > 1 for rank in first.values()]

    def compare(
        self, health: Health, step: int, summaries: Mapping[int, str], details: Mapping[int, str]
    ) -> bool:
        self._repair = None
        try:
            parsed = {summaries[rank]: _parse(text) for rank, text in details.items()}
        except (ValueError, TypeError, OverflowError, RecursionError):
            health.missed(step, "the checksums of a replica could not be read")
            return False
        faulty, repairs = set(filter(health.is_faulty, summaries)), []
        for column, vote in zip(self._columns, self._votes, strict=True):
            if details.keys().isdisjoint(column):
                continue
            table = {rank: parsed[summaries[rank]] for rank in column if rank in summaries}
            shared = [key for key in table[min(table)] if not key.state and vote.is_shared(key)]
            damaged = vote.damaged(table, faulty)
            if len(table) == 2 and not all(map(vote.is_shared, shared)):
                health.note_tie(step, table)
            if damaged:
                source = min(table.keys() - damaged.keys() - faulty)
                repairs.append(Repair(source, damaged, list(filter(vote.is_shared, table[source]))))
        self._record(health, step, repairs)
        return not repairs

    def _record(self, health: Health, step: int, repairs: Sequence[Repair]) -> None:
        heals, places = health.settings.enforces and self._can_heal(), {}
        for repair in repairs:
            for rank, keys in repair.damaged.items():
                places[rank] = f"{keys[0]}" + f" and {len(keys) - 1} more" * (len(keys) > 1)
            if heals and repair.source in self._columns[self._own]:
                self._repair = repair
        health.note_replicas(step, places, heals)

    def _can_heal(self) -> bool:
        return False

    def heal(self, health: Health, step: int, has_met: bool = False) -> None:
        """There is never a repair to make."""
