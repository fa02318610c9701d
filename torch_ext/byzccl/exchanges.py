# SPDX-License-Identifier: MIT
"""Reductions in a row that a signal's handler may interrupt at any line."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import torch

from byzccl import _C
from byzccl.arguments import contiguous, tensor_of
from byzccl.communicator import Communicator
from byzccl.errors import QuorumLostError, TransportError
from byzccl.rule import RuleLike, core_rule

_Landed = TypeVar("_Landed")


def _run(exchange: _C.WholeExchange, communicator: Communicator) -> None:
    try:
        exchange.run()
    except QuorumLostError:  # another rule may do with fewer ranks
        raise
    except TransportError as error:
        communicator.failure = TransportError(str(error), error.suspects)
        raise


def reduce_without_lost(
    communicator: Communicator, tensor: torch.Tensor, rule: RuleLike, ballot: _C.Ballot
) -> None:
    """Replaces `tensor` by the aggregate of all ranks, or of those that are left at the end."""
    with communicator._given():
        core, target = core_rule(rule), tensor_of(tensor, "tensor").detach()
    with communicator._preparing():
        flat = contiguous(target)
    _run(_C.WholeExchange(communicator._open(), core, [flat], ballot), communicator)
    if flat is not target:
        target.copy_(flat)


def _marks(words: torch.Tensor) -> torch.Tensor:
    """[k, 64, 2] bool: for each bit of `words` [k] int64, whether it is 0, and whether it is 1."""
    bits = words.cpu()[:, None] >> torch.arange(64, device="cpu") & 1
    return torch.stack([bits == 0, bits == 1], -1)


class Exchanges:
    """Reductions that the ranks make one after the other, each once.

    After an interruption, rewind() and make the same calls again: they give what was agreed on by
    then, and go on from there. The other ranks notice nothing.

    What the methods promise holds whatever a rank puts in. A rank that alters what it combines or
    relays is the communicator's concern.
    """

    def __init__(self, communicator: Communicator) -> None:
        self.communicator = communicator
        self._made: list[tuple[_C.WholeExchange | None, Any]] = []
        self._next = 0

    def rewind(self) -> None:
        self._next = 0

    def reduce(self, tensor: torch.Tensor, rule: str, land: Callable[[torch.Tensor], Any]) -> Any:
        """Returns what `land` makes of the aggregate. It may be called twice with the same one."""
        if self._next == len(self._made):
            core = self.communicator._open()
            self._made.append((_C.WholeExchange(core, core_rule(rule), [tensor]), tensor))
        exchange, value = self._made[self._next]
        if exchange is not None:
            _run(exchange, self.communicator)
            value = land(value)
            self._made[self._next] = (None, value)
        self._next += 1
        return value

    def anybody(self, flags: torch.Tensor) -> torch.Tensor:
        """Returns where any rank has set its `flags`, as bool on the CPU.

        A liar can set one, but cannot clear another rank's: a flag is a NaN in a mean, which no
        number cancels.
        """
        sent = torch.zeros(flags.shape, dtype=torch.float32, device=self.communicator.device)
        sent.masked_fill_(flags.to(sent.device), torch.nan)
        found: torch.Tensor = self.reduce(sent, "mean", lambda mean: mean.isnan().cpu())
        return found

    def differ(self, own: torch.Tensor) -> list[bool]:
        """For each of the words `own` [k] int64, whether ranks differ. No liar can hide that."""
        return self.anybody(_marks(own)).all(2).any(1).tolist()

    def gather(self, own: torch.Tensor) -> tuple[torch.Tensor, tuple[int, ...]]:
        """Returns the vectors `own` [k] of all ranks, as [n, k], int64 on the CPU, and the ranks.

        Those are the ranks whose rows are whole; the others have zeros. No rule knows which rank
        wrote what. So a liar can spoil the row of another one, and fill that of a lost one. But it
        cannot change a row: each bit sets one of two flags, and a row with both set is left out.
        Do not count votes by this: use majority().
        """
        marks = torch.zeros(self.communicator.size, len(own), 64, 2, dtype=torch.bool, device="cpu")
        marks[self.communicator.rank] = _marks(own)
        zeros, ones = self.anybody(marks).unbind(3)
        is_whole = (zeros != ones).flatten(1).all(1)
        table = (ones.long() << torch.arange(64, device="cpu")).sum(2) * is_whole[:, None]
        return table, tuple(is_whole.nonzero().view(-1).tolist())

    def majority(
        self, own: torch.Tensor, land: Callable[[torch.Tensor, list[bool]], _Landed]
    ) -> _Landed:
        """Finds the rows of `own` [k, m] that most ranks hold, bit for bit. Each rank has one vote.

        Returns what `land` makes of the rows, and of whether more than half of the ranks hold each.
        Where they do not, the row means nothing. As in reduce(), `land` may be called twice.

        The rows are the median of all ranks' bits, 16 at a time, which are exact in float32. Where
        no majority agrees a liar can steer the median, so the ranks then vote on it.
        """
        bits = own.view(torch.uint8 if own.element_size() == 1 else torch.int16)
        device, first = self.communicator.device, self._next
        median = self.reduce(bits.to(device, torch.float32), "median", lambda median: median)
        votes = (median == bits.to(device)).all(1).float()

        def counted(signs: torch.Tensor) -> _Landed:
            return land(median.to(bits).view(own.dtype), (signs == 1).tolist())

        # Not the median of the votes: of two ranks, one could win that with a large number.
        landed: _Landed = self.reduce(votes, "sign_majority", counted)
        # The medians of a whole model are too much to keep, and a rewind needs only `landed`.
        self._made[first] = (None, median.new_zeros(()))
        return landed
