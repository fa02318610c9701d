# SPDX-License-Identifier: MIT
"""Reduces the gradient buckets of a framework that has no communication hook."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future

import torch
import torch.distributed as dist

from byzccl import fsdp
from byzccl._training.voters import ranks
from byzccl.communicator import Communicator
from byzccl.errors import Error
from byzccl.fsdp._selections import Selections
from byzccl.options import CommunicatorOptions, StepOptions
from byzccl.pending import Pending
from byzccl.rule import RuleLike


def unsupported_options(framework: str) -> dict[str, str]:
    """Returns the options of DDP and HSDP, each with the reason why `framework` rejects it."""
    names = ("robust_buffers", "compress", "survive", "momentum", "ranks_per_voter", "mesh")
    probes = f"does not apply to {framework}: only DDP and FSDP2 can run a probe's extra pass"
    return dict.fromkeys(names, f"does not apply to {framework}") | dict.fromkeys(
        ("probe_every", "exclude_file"), probes
    )


class BucketReducer:
    """Runs one selection for each bucket, in which each rank of a group is one vote.

    The result is `factor` times the aggregate, or NaN if the reduction failed. The methods start
    a reduction and return a function that waits for it, on a GPU in the order of the current
    stream. All ranks must call these functions in the same order, once each.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        device: torch.device,
        rule: RuleLike,
        options: CommunicatorOptions,
        step: StepOptions,
    ) -> None:
        self._selections = Selections(rule, group.size(), group.rank(), options, step)
        self._communicator = Communicator(group, device=device, **vars(options))
        self.robust = fsdp.Robust(self._selections, [self._communicator], ranks(self._communicator))

    def all_reduce(self, index: int, bucket: torch.Tensor, factor: float) -> Callable[[], None]:
        copy = self._begin(bucket)
        return self._start(
            index,
            bucket,
            factor,
            lambda rule: self._communicator._all_reduce(
                bucket, rule, None, self._selections.ballot()
            ),
            lambda rule: self._communicator.all_reduce(copy, rule),
        )

    def reduce_scatter(
        self, index: int, shard: torch.Tensor, bucket: torch.Tensor, factor: float
    ) -> Callable[[], None]:
        """`shard` receives this rank's part of the result, and may be that part of `bucket`."""
        copy = self._begin(bucket)
        return self._start(
            index,
            shard,
            factor,
            lambda rule: self._communicator._reduce_scatter(
                shard, bucket, rule, self._selections.ballot()
            ),
            lambda rule: self._communicator.reduce_scatter(torch.empty_like(shard), copy, rule),
        )

    def _begin(self, bucket: torch.Tensor) -> torch.Tensor:
        """Returns a copy in the steps that the watch measures: the reduction works in place."""
        self._selections.begin(bucket)
        return bucket if self._selections.watched.measuring() is None else bucket.clone()

    def _start(
        self,
        index: int,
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
            if not self._selections.select(f"bucket {index}", lambda _: started.result(), measure):
                result.fill_(torch.nan)
            elif factor != 1:
                result.mul_(factor)

        return wait
