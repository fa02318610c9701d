# SPDX-License-Identifier: MIT
"""The library's exceptions. A Byzantine value (NaN, Inf, 1e30) is data and never raises."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch


class Error(Exception):
    """Base of everything that the library raises."""


class InvalidArgument(Error, ValueError):
    """The caller made a mistake, found before any data moved."""


def called(operator: Callable[..., torch.Tensor], *arguments: object) -> torch.Tensor:
    """Calls an operator of torch.ops; its ValueError becomes an InvalidArgument.

    Through PyTorch's dispatcher a C++ exception keeps its text, but not a type of ours.
    """
    try:
        return operator(*arguments)
    except ValueError as error:
        raise InvalidArgument(str(error)) from None


class MismatchError(Error, ValueError):
    """Ranks made calls with different rules, dtypes, counts or steps. Every rank raises it."""


@dataclass(frozen=True)
class Drift:
    """A rank whose replica differed from what most ranks hold."""

    rank: int
    first: str
    """The first parameter, buffer or part of the optimizer's state that differed."""
    tensors: int
    """How many differed."""

    def __str__(self) -> str:
        more = f" and {self.tensors - 1} more" if self.tensors > 1 else ""
        return f"rank {self.rank} in {self.first}{more}"


class DriftError(Error, RuntimeError):
    """The replicas of a model differ and were not healed. Every rank raises it.

    `drifts` has the replicas that differ from what most ranks hold. If no majority agrees it is
    empty, and `camps` has the ranks that hold the same, the largest camp first.
    """

    def __init__(
        self,
        message: str,
        drifts: Sequence[Drift] = (),
        camps: Sequence[tuple[int, ...]] = (),
    ) -> None:
        super().__init__(message)
        self.drifts = tuple(drifts)
        self.camps = tuple(camps)


class CudaError(Error, RuntimeError):
    """The CUDA runtime refused a call, or this build has no CUDA; the message says which."""


class NcclError(Error, RuntimeError):
    """NCCL refused a call; the message has NCCL's own text."""


class QuorumError(Error, RuntimeError):
    """A node did not get enough vectors of a step; the node itself goes on.

    Three ascending lists have the sources whose vector has not come: `missing` may still send it;
    `passed` cannot any more, because a later step has come from them, or the step was collected;
    `gone` have closed the connection or were cut off.

    `next_step` says where to go on: the highest step that a quorum of sources has reached, and at
    least the next one. `timed_out` is True if the deadline has passed. Otherwise the step can no
    longer complete, or a quorum has gone on to later ones, and that was raised at once.
    """

    def __init__(
        self,
        message: str,
        missing: Sequence[int] = (),
        passed: Sequence[int] = (),
        gone: Sequence[int] = (),
        next_step: int = 0,
        timed_out: bool = False,
    ) -> None:
        super().__init__(message)
        self.missing = tuple(missing)
        self.passed = tuple(passed)
        self.gone = tuple(gone)
        self.next_step = next_step
        self.timed_out = timed_out


class SuspectError(Error, RuntimeError):
    """More ranks are suspects than the rule tolerates, or byzccl.watch() was told to stop at one.

    `suspects` are the ranks of the group, ascending. Every rank raises it, out of the forward pass.
    """

    def __init__(self, message: str, suspects: Sequence[int] = ()) -> None:
        super().__init__(message)
        self.suspects = tuple(suspects)


class TransportError(Error, RuntimeError):
    """Ranks died, fell silent or broke the protocol.

    `suspects` are the ranks of the group held responsible, ascending, the same on all ranks that
    can still communicate; empty if nobody can be named. If `contested` is True, the verdict of
    the other ranks contradicts what this rank saw, and `suspects` are the ranks that it blames.
    """

    def __init__(self, message: str, suspects: Sequence[int] = (), contested: bool = False) -> None:
        super().__init__(message)
        self.suspects = tuple(suspects)
        self.contested = contested


class QuorumLostError(TransportError):
    """With `survive=True`: too few ranks are left to go on without those that are lost.

    All ranks that are left raise it, and `suspects` are all that are lost. If they are too few for
    the rule alone, they may go on with one that needs fewer. Out of a DDP's backward() it comes as
    a RuntimeError; `robust.error` has the original.
    """
