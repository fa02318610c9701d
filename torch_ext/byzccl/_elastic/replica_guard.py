# SPDX-License-Identifier: MIT
"""Heals a damaged minority of a robustified model's replicas."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from statistics import multimode

import torch
import torch.distributed as dist

from byzccl import _C
from byzccl._distributed.reduction_sequence import reduce_without_lost
from byzccl._distributed.store_meeting import meet
from byzccl._health.record import Health
from byzccl._health.replica_comparison import (
    Repair,
    Replica,
    ReplicaComparison,
    positions,
    short_hash,
    timed,
)
from byzccl._health.replica_vote import Key
from byzccl._probe.trial import Model
from byzccl._torch.optim import is_zero_redundancy
from byzccl._training import coverage
from byzccl.communicator import Communicator
from byzccl.errors import Error

_logger = logging.getLogger("byzccl")

_TRIES = 3
"""If the ranks do not meet before so many steps, the repair waits for the next check."""
_PIECE = 2**22
"""The number of bytes in one broadcast."""


def replicated(model: Callable[[], Model]) -> Callable[[], Replica]:
    """Leaves out what a program may change on each rank: buffers, and frozen parameters."""
    # A discriminator is frozen in the pass of its generator, which may be a step's first.
    reduced = {name for name, each in model().parameters.items() if each.requires_grad}

    def replica() -> Replica:
        root, parameters, ddp, *_ = model()
        kinds = torch.nn.Embedding, torch.nn.EmbeddingBag  # max_norm rewrites the rows of a batch.
        modules = root.named_modules()
        renormed = {path for path, each in modules if isinstance(each, kinds) and each.max_norm}
        compared = {  # Master weights are plain tensors, and may be made later.
            name: each
            for name, each in parameters.items()
            if (name in reduced or not isinstance(each, torch.nn.Parameter))
            and name.rpartition(".")[0] not in renormed
        }
        trained = () if ddp is None else coverage.trained_ids()  # Others may train copies.
        optimizers = coverage.optimizers()
        sharded = [getattr(each, "optim", None) for each in filter(is_zero_redundancy, optimizers)]
        return Replica(compared, [each for each in optimizers if each not in sharded], trained)

    return replica


class ReplicaGuard(ReplicaComparison):
    """Compares and heals the trainable parameters of one model, with the optimizers' state."""

    def __init__(
        self,
        model: Callable[[], Model],
        communicator: Communicator,
        group: dist.ProcessGroup | None,
        *,
        has_master_weights: bool = False,
    ) -> None:
        """`group` has the ranks with this rank's parameters. With None, nothing is healed."""
        parts = communicator._options.parts
        columns = [range(part, communicator.size, parts) for part in range(parts)]
        super().__init__(replicated(model), communicator.rank, columns)
        self._communicator, self._group = communicator, group
        self._has_master_weights = has_master_weights
        self._tried: set[int] = set()
        self._skipped = 0
        """A checksum of the steps in which this rank had run out of data."""
        self._checked_position: str | None = None
        self._has_seen_join = False

    def before_reduction_in_join(self, health: Health, step: int, has_joined: bool) -> None:
        """Only here can the ranks that have run out of data take part in a repair."""
        self._has_seen_join = True
        self.heal(health, step)
        if has_joined:
            self._skipped = zlib.crc32(f"{step},".encode(), self._skipped)

    def _position(self) -> int:
        return self._skipped

    def _may_join(self, summaries: Mapping[int, str]) -> Collection[int]:
        """Any rank may have skipped steps before a restart."""
        return summaries.keys() if self._has_seen_join else ()

    def _hashes(self, column: Sequence[int], summaries: Mapping[int, str]) -> dict[int, str]:
        """The end of a Join equalizes the parameters, but no optimizer or scheduler."""
        hashes = super()._hashes(column, summaries)
        skipped = positions({rank: summaries[rank] for rank in hashes})
        usual = multimode(skipped.values())[:1]
        return {rank: own for rank, own in hashes.items() if skipped[rank] in usual}

    def compare(
        self, health: Health, step: int, summaries: Mapping[int, str], details: Mapping[int, str]
    ) -> bool:
        self._tried, self._checked_position = set(), positions(summaries).get(self._rank)
        return super().compare(health, step, summaries, details)

    def has_sharded_optimizer(self) -> bool:
        return any(map(is_zero_redundancy, coverage.optimizers()))

    def _keys(self, repair: Repair) -> list[Key]:
        """Until the repair, damage spreads between a parameter, its state and master weights."""
        names = {key.parameter for keys in repair.damaged.values() for key in keys}
        return [key for key in repair.shared if self._has_master_weights or key.parameter in names]

    def _can_heal(self) -> bool:
        if self._group is None:
            return False
        column = {self._communicator.global_ranks[rank] for rank in self._columns[self._own]}
        return column == set(dist.get_process_group_ranks(self._group))

    def heal(self, health: Health, step: int, has_met: bool = False) -> None:
        if (repair := self._repair) is None or step in self._tried:
            return
        self._tried.add(step)
        interrupts: list[Exception] = []
        key = f"repair/{short_hash((health.resumptions, step, repair))}"
        if has_met or self._meet(key, interrupts):
            self._repair = None
            self._copy(repair)
            with suppress(Error):  # The store may outlive this run, and the next may repeat it.
                self._store().remove([key])
        elif len(self._tried) == _TRIES:
            self._give_up(repair, "the ranks did not begin a step at about the same time")
        if interrupts:
            raise interrupts[0]

    def _store(self) -> _C.TimedStore:
        return timed(self._communicator.store)

    def _meet(self, key: str, interrupts: list[Exception]) -> bool:
        communicator = self._communicator
        ranks = [rank for rank in communicator.left if rank in self._columns[self._own]]
        try:
            return meet(self._store(), key, communicator.rank, ranks, interrupts)
        except Error:
            return False

    def _give_up(self, repair: Repair, reason: str) -> None:
        self._repair = None
        if self._communicator.rank in repair.damaged:
            _logger.warning("this rank's replica stays damaged until the next check: %s", reason)

    def _copy(self, repair: Repair) -> None:
        """Only damaged ranks take the values, so a bad source cannot harm the others."""
        rank, tensors, keys = self._rank, self._replica().tensors(), self._keys(repair)
        has_skipped = self._checked_position != str(self._skipped)
        is_behind = has_skipped and rank in (repair.source, *repair.damaged)
        # The program may have reset an optimizer's state since the check.
        is_behind, *absent = self._on_any_rank([is_behind, *(key not in tensors for key in keys)])
        if is_behind:
            self._give_up(repair, "a rank has run out of data")
            return
        for key in (key for key, is_absent in zip(keys, absent, strict=True) if not is_absent):
            dense = tensors[key].contiguous()
            for piece in dense.view(-1).view(torch.uint8).split(_PIECE):
                if (received := self._broadcast(piece, repair.source)) is None:
                    self._give_up(repair, "the rank that was sending its values is lost")
                    return
                if rank in repair.damaged and key.parameter not in repair.intended.get(rank, ()):
                    piece.copy_(received)
            tensors[key].copy_(dense)

    def _on_any_rank(self, flags: list[bool]) -> list[bool]:
        marks = torch.tensor(flags, dtype=torch.float32, device=self._communicator.device)
        if self._communicator.survives:
            self._average(marks)
        else:
            dist.all_reduce(marks, dist.ReduceOp.MAX, self._group)
        return [mark > 0 for mark in marks.tolist()]

    def _broadcast(self, own: torch.Tensor, source: int) -> torch.Tensor | None:
        """Returns the source's `own` [k] uint8, or None if the source is lost."""
        communicator = self._communicator
        received = own.to(communicator.device, copy=True)
        if not communicator.survives:
            dist.broadcast(received, communicator.global_ranks[source], self._group)
            return received
        # Only the source adds to this mean, whose last element is then the source's weight.
        values = torch.cat([received, received.new_ones(1)]).float().mul_(self._rank == source)
        self._average(values)
        return (values[:-1] / values[-1]).round_().to(torch.uint8) if values[-1] > 0 else None

    def _average(self, values: torch.Tensor) -> None:
        """The groups of torch do not survive the loss of a rank, unlike the communicator."""
        reduce_without_lost(self._communicator, values, "mean", _C.Ballot(exact=True))
