# SPDX-License-Identifier: MIT
"""Reductions in a row that a signal's handler may interrupt at any line."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import torch

from byzccl import _C
from byzccl._inputs.arguments import contiguous, tensor_of
from byzccl.communicator import Communicator
from byzccl.errors import QuorumLostError, TransportError
from byzccl.rule import RuleLike, core_rule

_Landed = TypeVar("_Landed")


def _run(exchange: _C.BlockingReduction, communicator: Communicator) -> None:
    try:
        exchange.run()
    except QuorumLostError:  # another rule may do with fewer ranks
        raise
    except TransportError as error:
        communicator.failure = TransportError(str(error), error.suspects, error.contested)
        raise


def reduce_without_lost(
    communicator: Communicator, tensor: torch.Tensor, rule: RuleLike, ballot: _C.Ballot
) -> None:
    """Replaces `tensor` by the aggregate of all ranks, or of those that are left at the end."""
    with communicator._given():
        core, target = core_rule(rule), tensor_of(tensor, "tensor").detach()
    with communicator._preparing():
        flat = contiguous(target)
    _run(_C.BlockingReduction(communicator._open(), core, [flat], ballot), communicator)
    if flat is not target:
        target.copy_(flat)


class ReductionSequence:
    """Reductions that the ranks make one after the other, each once.

    After an interruption, rewind() and make the same calls again: they give what was agreed on by
    then, and go on from there. The other ranks notice nothing.

    C++ builds flags, tables and votes from them (see reduction_sequence.hpp).
    """

    def __init__(self, communicator: Communicator, votes: bool = True) -> None:
        """Without `votes` this rank abstains from majority(), and only gets its result."""
        self.communicator = communicator
        self._votes = votes
        self._made: list[tuple[_C.BlockingReduction | None, Any]] = []
        self._next = 0

    def rewind(self) -> None:
        self._next = 0

    def reduce(self, tensor: torch.Tensor, rule: str, land: Callable[[torch.Tensor], Any]) -> Any:
        """Returns what `land` makes of the aggregate. It may be called twice with the same one."""
        if self._next == len(self._made):
            core = self.communicator._open()
            # Flags are reduced by the mean, and those of every rank count.
            ballot = _C.Ballot(participates=self._votes or rule == "mean", exact=True)
            made = _C.BlockingReduction(core, core_rule(rule), [tensor], ballot)
            self._made.append((made, tensor))
        exchange, value = self._made[self._next]
        if exchange is not None:
            _run(exchange, self.communicator)
            value = land(value)
            self._made[self._next] = (None, value)
        self._next += 1
        return value

    def forget_last_but_one(self) -> None:
        """Frees what the last reduction but one gave: after a rewind it gives a zero."""
        _, value = self._made[self._next - 2]
        self._made[self._next - 2] = (None, value.new_zeros(()))

    def gather(self, own: torch.Tensor) -> tuple[torch.Tensor, tuple[int, ...]]:
        """Returns the vectors `own` [k] of all ranks, as [n, k], int64 on the CPU, and the ranks.

        Those are the ranks whose rows are whole; the others have zeros.
        """
        table, ranks = _C.gather(self, own)
        return table, tuple(ranks)

    def majority(
        self, own: torch.Tensor, land: Callable[[torch.Tensor, list[bool]], _Landed]
    ) -> _Landed:
        """Finds the rows of `own` [k, m] int64 that most ranks hold. Each rank has one vote.

        Returns what `land` makes of the rows, and of whether more than half of the ranks hold each.
        """
        rows, held = _C.majority(self, own)
        return land(rows, held.tolist())
