# SPDX-License-Identifier: MIT
"""Compares the replicas in each check of the devices, and heals a damaged minority.

Unlike check_replicas(), the comparison runs no collective: its checksums travel with the check's
other results. So it cannot stall a job whose ranks take different numbers of passes.
"""

from __future__ import annotations

import hashlib
import json
import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import torch
import torch.distributed as dist

from byzccl import _C
from byzccl._distributed.reduction_sequence import ReductionSequence
from byzccl._distributed.store_meeting import meet
from byzccl._elastic import drift
from byzccl._elastic.replica_parts import Part
from byzccl._health.record import Health
from byzccl._health.replica_vote import Checksums, Key, Vote
from byzccl._probe.saved_state import digests, values_of
from byzccl._probe.trial import Model
from byzccl._training import coverage
from byzccl.communicator import Communicator
from byzccl.errors import DriftError, Error, MismatchError

_logger = logging.getLogger("byzccl")

_STORE_LIMIT_MS = 5000
_TRIES = 3
"""If the ranks do not meet before so many steps, the repair waits for the next check."""
_PIECE = 2**22
"""The number of elements in one broadcast."""


class _Repair(NamedTuple):
    source: int
    damaged: Sequence[int]
    keys: Sequence[Key]


def _hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def _parse(text: str) -> Checksums:
    """The text is untrusted. Raises ValueError and TypeError."""
    rows = json.loads(text)
    return {Key(str(name), str(state), int(size)): int(sum_) for name, state, size, sum_ in rows}


class ReplicaGuard:
    """Implements byzccl._health.record.Replicas for the trainable parameters of one model."""

    def __init__(
        self,
        model: Callable[[], Model],
        communicator: Communicator,
        group: dist.ProcessGroup | None,
    ) -> None:
        """`group` has the ranks with this rank's parameters. With None, nothing is healed."""
        self._model, self._communicator, self._group = model, communicator, group
        parts = communicator._options.parts
        self._columns = [range(part, communicator.size, parts) for part in range(parts)]
        """The ranks of each column hold the same part of the model."""
        self._own = communicator.rank % parts
        self._votes = [Vote() for _ in self._columns]
        self._repair: _Repair | None = None
        self._tried: set[int] = set()
        self._trained = {name for name, each in model().parameters.items() if each.requires_grad}
        """A discriminator is frozen in the pass of its generator, which may be a step's first."""

    def has_sharded_optimizer(self) -> bool:
        zero = getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ())
        return any(isinstance(each, zero) for each in coverage.optimizers())

    def _tensors(self) -> dict[Key, torch.Tensor]:
        """Leaves out what a program may change on each rank: buffers, and frozen parameters."""
        model, found = self._model(), {}
        kinds = torch.nn.Embedding, torch.nn.EmbeddingBag  # max_norm rewrites the rows of a batch.
        modules = model.root.named_modules()
        renormed = {path for path, each in modules if isinstance(each, kinds) and each.max_norm}
        optimizers = coverage.optimizers()
        for name, parameter in model.parameters.items():
            if name not in self._trained or name.rpartition(".")[0] in renormed:
                continue
            held = {"": parameter}
            for optimizer in optimizers:
                # Use get(), because indexing this defaultdict would create an entry.
                if isinstance(state := optimizer.state.get(parameter), Mapping):
                    held |= {str(key): value for key, value in state.items()}
            for key, value in sorted(held.items()):
                if isinstance(value, torch.Tensor) and (values := values_of(value)) is not None:
                    found[Key(name, key, values.nbytes)] = values
        return found

    def checksums(self) -> tuple[str, str]:
        tensors, vote = self._tensors(), self._votes[self._own]
        # The order of memory needs no copy of a tensor in channels_last.
        flat = [t if t.is_contiguous() else t.permute(t.dim_order()) for t in tensors.values()]
        sums = list(zip(tensors, digests(flat), strict=True))
        summary = _hash([each for each in sums if vote.is_shared(each[0])])
        return summary, json.dumps([(*key, value) for key, value in sums])

    def differ(self, summaries: Mapping[int, str]) -> list[int]:
        columns = ([rank for rank in column if rank in summaries] for column in self._columns)
        firsts = ({summaries[rank]: rank for rank in reversed(column)} for column in columns)
        return [rank for first in firsts if len(first) > 1 for rank in first.values()]

    def compare(
        self, health: Health, step: int, summaries: Mapping[int, str], details: Mapping[int, str]
    ) -> bool:
        self._repair, self._tried = None, set()
        try:
            parsed = {summaries[rank]: _parse(text) for rank, text in details.items()}
        except (ValueError, TypeError, OverflowError, RecursionError):
            health.missed(step, "the checksums of a replica could not be read")
            return False
        faulty, places = set(filter(health.is_faulty, summaries)), {}
        heals = health.settings.enforces and self._can_heal()
        for column, vote in zip(self._columns, self._votes, strict=True):
            if details.keys().isdisjoint(column):
                continue
            table = {rank: parsed[summaries[rank]] for rank in column if rank in summaries}
            shared = [key for key in table[min(table)] if not key.state and vote.is_shared(key)]
            damaged = vote.damaged(table, faulty)
            if len(table) == 2 and not all(map(vote.is_shared, shared)):
                health.note_tie(step, table)
            for rank, keys in damaged.items():
                places[rank] = f"{keys[0]}" + f" and {len(keys) - 1} more" * (len(keys) > 1)
            if damaged and heals and self._communicator.rank in column:
                source = min(table.keys() - damaged.keys() - faulty)
                # Until the repair, damage spreads between a parameter and its state.
                names = {key.parameter for keys in damaged.values() for key in keys}
                keys = [k for k in table[source] if k.parameter in names and vote.is_shared(k)]
                self._repair = _Repair(source, list(damaged), keys)
        health.note_replicas(step, places, heals)
        return not places

    def _can_heal(self) -> bool:
        communicator = self._communicator
        if self._group is None or (communicator.survives and communicator.ranks_per_voter > 1):
            return False
        column = {communicator.global_ranks[rank] for rank in self._columns[self._own]}
        return column == set(dist.get_process_group_ranks(self._group))

    def heal(self, health: Health, step: int, has_met: bool = False) -> None:
        if (repair := self._repair) is None or step in self._tried:
            return
        self._tried.add(step)
        interrupts: list[Exception] = []
        key = f"repair/{_hash((health.resumptions, step, repair))}"
        if has_met or self._meet(key, interrupts):
            self._repair = None
            (self._outvote if self._communicator.survives else self._broadcast)(repair)
            with suppress(Error):  # The store may outlive this run, and the next may repeat it.
                self._store().remove([key])
        elif len(self._tried) == _TRIES:
            self._give_up(repair, "the ranks did not begin a step at about the same time")
        if interrupts:
            raise interrupts[0]

    def _store(self) -> _C.TimedStore:
        return _C.TimedStore(self._communicator.store, _STORE_LIMIT_MS)

    def _meet(self, key: str, interrupts: list[Exception]) -> bool:
        communicator = self._communicator
        ranks = [rank for rank in communicator.left if rank in self._columns[self._own]]
        try:
            return meet(self._store(), key, communicator.rank, ranks, interrupts)
        except Error:
            return False

    def _give_up(self, repair: _Repair, reason: object) -> None:
        self._repair = None
        if self._communicator.rank in repair.damaged:
            _logger.warning("this rank's replica stays damaged until the next check: %s", reason)

    def _outvote(self, repair: _Repair) -> None:
        """The groups of torch do not survive the loss of a rank, unlike the communicator."""
        keys = set(repair.keys)
        parts = [Part(str(key), each) for key, each in self._tensors().items() if key in keys]
        try:
            drift.check(ReductionSequence(self._communicator), parts, True)
        except (DriftError, MismatchError) as error:
            self._give_up(repair, error)

    def _broadcast(self, repair: _Repair) -> None:
        """Only damaged ranks take the values, so a bad source cannot harm the others."""
        communicator, tensors = self._communicator, self._tensors()
        source, device = communicator.global_ranks[repair.source], communicator.device
        # The program may have reset an optimizer's state since the check.
        present = torch.tensor([key in tensors for key in repair.keys], device=device).int()
        dist.all_reduce(present, dist.ReduceOp.MIN, self._group)
        for key, is_present in zip(repair.keys, present.tolist(), strict=True):
            if not is_present:
                continue
            dense = tensors[key].contiguous()
            for piece in dense.view(-1).split(_PIECE):
                received = piece.to(device, copy=True)
                dist.broadcast(received.view(torch.uint8), source, self._group)
                if communicator.rank in repair.damaged:
                    piece.copy_(received)
            tensors[key].copy_(dense)
