# SPDX-License-Identifier: MIT
"""Reduces the gradient buckets of a framework that has no communication hook."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist

from byzccl import fsdp
from byzccl._training.backward_pass import is_in_backward
from byzccl.errors import Error
from byzccl.fsdp._robust import over_groups
from byzccl.pending import Pending


def connect(
    group: dist.ProcessGroup, device: torch.device, arguments: Mapping[str, Any]
) -> BucketReducer:
    """Returns a reducer for the result of setting.arguments_of()."""
    return BucketReducer(over_groups([(group, device)], arguments)._resizable())


def before_each_pass(model: torch.nn.Module, call: Callable[[], None]) -> None:
    """Runs `call` before each forward pass, whichever of the framework's methods a loop omits."""

    def hook(*_: object) -> None:
        if not is_in_backward():  # Activation checkpointing repeats a forward pass there.
            call()

    model.register_forward_pre_hook(torch.compiler.disable(hook))


@contextmanager
def joined(tensors: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yields a copy of all elements as one vector, and writes it back unless there is an error."""
    vector = torch.cat([tensor.detach().flatten() for tensor in tensors])
    yield vector
    for tensor, part in zip(tensors, vector.split([t.numel() for t in tensors]), strict=True):
        tensor.detach().copy_(part.view_as(tensor))


class BucketReducer:
    """Runs one selection for each bucket, in which each rank of a group is one vote.

    The result is `factor` times the aggregate, or NaN if the reduction failed. The methods start
    a reduction and return a function that waits for it, on a GPU in the order of the current
    stream. All ranks must call these functions in the same order, once each.
    """

    def __init__(self, robust: fsdp.Robust) -> None:
        self.robust = robust
        self._selections = robust._selections
        self._communicator = robust.communicators[0]
        self._reductions = 0

    def reductions(self) -> int:
        """Returns the number of reductions that have begun."""
        return self._reductions

    def all_reduce(self, name: str, bucket: torch.Tensor, factor: float) -> Callable[[], None]:
        copy = self._begin(bucket)
        return self._start(
            name,
            bucket,
            factor,
            lambda rule: self._communicator._all_reduce(
                bucket, rule, None, self._selections.ballot()
            ),
            lambda rule: self._communicator.all_reduce(copy, rule),
        )

    def reduce_scatter(
        self, name: str, shard: torch.Tensor, bucket: torch.Tensor, factor: float
    ) -> Callable[[], None]:
        """`shard` receives this rank's part of the result, and may be that part of `bucket`."""
        copy = self._begin(bucket)
        return self._start(
            name,
            shard,
            factor,
            lambda rule: self._communicator._reduce_scatter(
                shard, bucket, rule, self._selections.ballot()
            ),
            lambda rule: self._communicator.reduce_scatter(torch.empty_like(shard), copy, rule),
        )

    def _begin(self, bucket: torch.Tensor) -> torch.Tensor:
        """Returns a copy in the steps that the watch measures: the reduction works in place."""
        self._reductions += 1
        self._selections.begin(bucket)
        return bucket if self._selections.watched.measuring() is None else bucket.clone()

    def _start(
        self,
        name: str,
        result: torch.Tensor,
        factor: float,
        start: Callable[[str], Pending],
        measure: Callable[[str], Pending],
    ) -> Callable[[], None]:
        started: Future[Pending] = Future()
        try:
            started.set_result(start(self._selections.rule))
        except Error as error:  # The other ranks learn of it when they wait, so raise it there too.
            started.set_exception(error)

        def wait() -> None:
            if not self._selections.select(name, lambda _: started.result(), measure):
                result.fill_(torch.nan)
            elif factor != 1:
                result.mul_(factor)

        return wait
