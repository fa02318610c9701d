# SPDX-License-Identifier: MIT
"""The library's exceptions. A Byzantine value (NaN, Inf, 1e30) is data and never raises."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch


class Error(Exception):
    """The base class of all exceptions that the library raises."""


class InvalidArgument(Error, ValueError):
    """An argument is invalid. The error was detected before any data was sent."""


def called(operator: Callable[..., torch.Tensor], *arguments: object) -> torch.Tensor:
    """Calls an operator of torch.ops; its ValueError becomes an InvalidArgument.

    A C++ exception that passes through PyTorch's dispatcher keeps its text but loses its type.
    """
    try:
        return operator(*arguments)
    except ValueError as error:
        raise InvalidArgument(str(error)) from None


class MismatchError(Error, ValueError):
    """Ranks made calls with different rules, dtypes, counts or steps. Every rank raises it."""


class WrongResultError(Error, RuntimeError):
    """The result of a direct call has failed its test, and is NaN. Every rank raises it.

    On the CPU the communicator stays usable. On GPUs it ends, and a later call may raise the error.
    """


@dataclass(frozen=True)
class Drift:
    """A rank whose replica differed from the majority's."""

    rank: int
    first: str
    """The first parameter, buffer or part of the optimizer's state that differed."""
    tensors: int
    """The number of tensors that differed."""

    def __str__(self) -> str:
        more = f" and {self.tensors - 1} more" if self.tensors > 1 else ""
        return f"rank {self.rank} in {self.first}{more}"


class DriftError(Error, RuntimeError):
    """The replicas of a model differ and were not healed. Every rank raises it.

    `drifts` lists the replicas that differ from the majority's. If there is no majority, it is
    empty, and `camps` groups the ranks whose replicas are equal, largest group first.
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
    """A CUDA runtime call failed, or this build has no CUDA; the message says which."""


class NcclError(Error, RuntimeError):
    """An NCCL call failed; the message includes NCCL's own text."""


class QuorumError(Error, RuntimeError):
    """A node did not receive enough vectors for a step. The node remains usable.

    Three ascending tuples list the sources whose vector has not arrived. Those in `missing` may
    still send it. Those in `passed` no longer can, because they have sent a later step, or the step
    was already collected. Those in `gone` have closed the connection or were disconnected.

    `next_step` is the step to continue with: the highest step that a quorum of sources has reached,
    and at least the next one. `timed_out` is True if the deadline has passed. Otherwise the error
    was raised early, because the step can no longer complete or a quorum has moved on to later
    steps.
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
    """More ranks are suspects than the rule tolerates, or the watch's policy is "raise".

    `suspects` lists them as group ranks, ascending. Every rank raises the error from the forward
    pass.
    """

    def __init__(self, message: str, suspects: Sequence[int] = ()) -> None:
        super().__init__(message)
        self.suspects = tuple(suspects)


class FaultyDeviceError(Error, RuntimeError):
    """With `on_fault="raise"`: a device is confirmed as faulty.

    "raise_if_damaged" raises it only if the device owns a shard, or its gradient is not excluded.

    Every rank raises it before the same step, and before each later one until the rank is
    released. `verdicts` has a Verdict for each such device. Resume without them, from a checkpoint
    of at most `last_clean_optimizer_step` optimizer steps, or one that was saved before the Unix
    time `last_clean_time`. These and `last_clean_step` are as in Verdict, and are None if no check
    was passed.
    """

    exit_code = 86
    """The exit code with which `byzccl run` then ends."""

    def __init__(
        self,
        message: str,
        verdicts: Sequence[Any] = (),
        last_clean_step: int | None = None,
        last_clean_time: float | None = None,
        last_clean_optimizer_step: int | None = None,
    ) -> None:
        super().__init__(message)
        self.verdicts = tuple(verdicts)
        self.last_clean_step = last_clean_step
        self.last_clean_time = last_clean_time
        self.last_clean_optimizer_step = last_clean_optimizer_step


class CollectiveError(FaultyDeviceError):
    """With either `on_fault` that raises: a collective's wrong result has reached the model.

    "raise" also stops the job once a second wrong sum was discarded.

    `verdicts` has one Verdict, which names no host, because a wrong result does not show its
    cause. `byzccl doctor --selftest` looks for that. Resume as after a FaultyDeviceError.
    """


class DamagedModelError(FaultyDeviceError):
    """With either `on_fault` that raises: the model is damaged, and only a checkpoint can help.

    The message says where. Each of `verdicts` has the outcome "damage" and names no host, because
    damage does not show its cause. Resume as after a FaultyDeviceError.
    """


class TransportError(Error, RuntimeError):
    """Ranks died, stopped responding or violated the protocol.

    `suspects` lists the blamed group ranks, ascending. It is the same on all ranks that can still
    communicate, and empty if no rank can be identified. If `contested` is True, the other ranks'
    decision contradicts what this rank observed, and `suspects` lists the ranks that this rank
    blames.
    """

    def __init__(self, message: str, suspects: Sequence[int] = (), contested: bool = False) -> None:
        super().__init__(message)
        self.suspects = tuple(suspects)
        self.contested = contested


class WaitTimeoutError(Error, RuntimeError):
    """The time that was given to Pending.wait() has passed.

    The reduction continues, and you may wait for it again. The communicator remains usable.
    """


class QuorumLostError(TransportError):
    """With `survive=True`: too few ranks survive to continue without the lost ones.

    All surviving ranks raise it, and `suspects` lists all lost ranks. If the survivors are too few
    only for the rule, they may continue with a rule that needs fewer ranks. Under DDP, backward()
    raises a RuntimeError instead, and `robust.error` holds the original.
    """
