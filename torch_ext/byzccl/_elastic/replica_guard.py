# SPDX-License-Identifier: MIT
"""Heals a damaged minority of a robustified model's replicas."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress

import torch
import torch.distributed as dist

from byzccl import _C
from byzccl._distributed.reduction_sequence import ReductionSequence
from byzccl._distributed.store_meeting import meet
from byzccl._elastic import drift
from byzccl._elastic.replica_parts import Part
from byzccl._health.record import Health
from byzccl._health.replica_comparison import (
    Repair,
    ReplicaComparison,
    Tensors,
    short_hash,
    timed,
    with_state,
)
from byzccl._health.replica_vote import Key
from byzccl._probe.trial import Model
from byzccl._training import coverage
from byzccl.communicator import Communicator
from byzccl.errors import DriftError, Error, MismatchError

_logger = logging.getLogger("byzccl")

_TRIES = 3
"""If the ranks do not meet before so many steps, the repair waits for the next check."""
_PIECE = 2**22
"""The number of elements in one broadcast."""


def replicated(model: Callable[[], Model]) -> Callable[[], Tensors]:
    """Leaves out what a program may change on each rank: buffers, and frozen parameters."""
    # A discriminator is frozen in the pass of its generator, which may be a step's first.
    reduced = {name for name, each in model().parameters.items() if each.requires_grad}

    def tensors() -> Tensors:
        root, parameters, *_ = model()
        kinds = torch.nn.Embedding, torch.nn.EmbeddingBag  # max_norm rewrites the rows of a batch.
        modules = root.named_modules()
        renormed = {path for path, each in modules if isinstance(each, kinds) and each.max_norm}
        trained = {  # Master weights are plain tensors, and may be made later.
            name: each
            for name, each in parameters.items()
            if (name in reduced or not isinstance(each, torch.nn.Parameter))
            and name.rpartition(".")[0] not in renormed
        }
        return with_state(trained, coverage.optimizers())

    return tensors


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

    def has_sharded_optimizer(self) -> bool:
        zero = getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ())
        return any(isinstance(each, zero) for each in coverage.optimizers())

    def _record(self, health: Health, step: int, repairs: Sequence[Repair]) -> None:
        self._tried = set()
        super()._record(health, step, repairs)

    def _keys(self, repair: Repair) -> list[Key]:
        """Until the repair, damage spreads between a parameter, its state and master weights."""
        names = {key.parameter for keys in repair.damaged.values() for key in keys}
        return [key for key in repair.shared if self._has_master_weights or key.parameter in names]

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
        key = f"repair/{short_hash((health.resumptions, step, repair))}"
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
        return timed(self._communicator.store)

    def _meet(self, key: str, interrupts: list[Exception]) -> bool:
        communicator = self._communicator
        ranks = [rank for rank in communicator.left if rank in self._columns[self._own]]
        try:
            return meet(self._store(), key, communicator.rank, ranks, interrupts)
        except Error:
            return False

    def _give_up(self, repair: Repair, reason: object) -> None:
        self._repair = None
        if self._communicator.rank in repair.damaged:
            _logger.warning("this rank's replica stays damaged until the next check: %s", reason)

    def _outvote(self, repair: Repair) -> None:
        """The groups of torch do not survive the loss of a rank, unlike the communicator."""
        keys = set(self._keys(repair))
        parts = [Part(str(key), each) for key, each in self._tensors().items() if key in keys]
        try:
            drift.check(ReductionSequence(self._communicator), parts, True)
        except (DriftError, MismatchError) as error:
            self._give_up(repair, error)

    def _broadcast(self, repair: Repair) -> None:
        """Only damaged ranks take the values, so a bad source cannot harm the others."""
        communicator, tensors, keys = self._communicator, self._tensors(), self._keys(repair)
        source, device = communicator.global_ranks[repair.source], communicator.device
        # The program may have reset an optimizer's state since the check.
        present = torch.tensor([key in tensors for key in keys], device=device).int()
        dist.all_reduce(present, dist.ReduceOp.MIN, self._group)
        for key, is_present in zip(keys, present.tolist(), strict=True):
            if not is_present:
                continue
            dense = tensors[key].contiguous()
            for piece in dense.view(-1).split(_PIECE):
                received = piece.to(device, copy=True)
                dist.broadcast(received.view(torch.uint8), source, self._group)
                if communicator.rank in repair.damaged:
                    piece.copy_(received)
            tensors[key].copy_(dense)
