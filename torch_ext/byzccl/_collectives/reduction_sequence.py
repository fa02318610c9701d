# SPDX-License-Identifier: MIT
"""Sequences of reductions that a signal handler may interrupt at any line."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import torch

from byzccl import _C
from byzccl._base.operands import as_real, contiguous, operand_of
from byzccl._collectives.communicator import Communicator
from byzccl._rules.rule import RuleLike, core_rule
from byzccl.errors import QuorumLostError, TransportError

_Landed = TypeVar("_Landed")


def _run(exchange: _C.BlockingReduction, communicator: Communicator) -> None:
    try:
        exchange.run()
    except QuorumLostError:  # the communicator stays usable with a rule that needs fewer ranks
        raise
    except TransportError as error:
        communicator._fail(error)
        raise


def reduce_without_lost(
    communicator: Communicator, tensor: torch.Tensor, rule: RuleLike, ballot: _C.Ballot
) -> None:
    """Replaces `tensor` by the aggregate over the ranks that survive the reduction."""
    with communicator._given():
        core, target = core_rule(rule), operand_of(tensor, "tensor", is_written=True)
    with communicator._preparing():
        flat = contiguous(target)
    _run(_C.BlockingReduction(communicator._open(), core, [as_real(flat)], ballot), communicator)
    if flat is not target:
        target.copy_(flat)


class ReductionSequence:
    """A sequence of reductions in which each one runs exactly once, even if it is interrupted.

    After an interruption, call rewind() and repeat the same calls. Completed reductions return
    their stored results, and the sequence continues from there. The other ranks notice nothing.

    The C++ code builds flags, tables and votes from these reductions (see reduction_sequence.hpp).
    """

    def __init__(self, communicator: Communicator, votes: bool = True) -> None:
        """If `votes` is False, this rank abstains from majority(), and only gets its result."""
        self.communicator = communicator
        self._votes = votes
        self._made: list[tuple[_C.BlockingReduction | None, Any]] = []
        self._next = 0

    def rewind(self) -> None:
        self._next = 0

    def reduce(self, tensor: torch.Tensor, rule: str, land: Callable[[torch.Tensor], Any]) -> Any:
        """Returns `land(aggregate)`. After an interruption, `land` may be called again."""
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
        """Frees the result of the second-to-last reduction, which returns 0 after a rewind."""
        _, value = self._made[self._next - 2]
        self._made[self._next - 2] = (None, value.new_zeros(()))

    def gather(self, own: torch.Tensor) -> tuple[torch.Tensor, tuple[int, ...]]:
        """Gathers `own` [k] from all ranks, and returns an int64 CPU table [n, k] and some ranks.

        The returned ranks are those whose rows are complete. The other rows are zeros.
        """
        table, ranks = _C.gather(self, own)
        return table, tuple(ranks)

    def majority(
        self, own: torch.Tensor, land: Callable[[torch.Tensor, list[bool]], _Landed]
    ) -> _Landed:
        """Finds the rows of `own` [k, m] int64 that most ranks hold. Each rank has one vote.

        Returns `land(rows, held)`, where `held` says for each row whether more than half of the
        ranks hold it.
        """
        rows, held = _C.majority(self, own)
        return land(rows, held.tolist())
