# SPDX-License-Identifier: MIT
"""Wraps those methods of torchft that know what a sum stands for."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Literal

import torch
import torchft.manager
from torch.distributed import ReduceOp
from torchft import local_sgd
from torchft.manager import Manager

from byzccl._torch.requirements import require
from byzccl.errors import InvalidArgument
from byzccl.integrations._torchft.sums import Content
from byzccl.integrations._wrapping import around

request: ContextVar[Literal["sum", "average", "exact"]] = ContextVar("request", default="sum")
"""What the Manager's current sum stands for. It does not divide an average."""


def check_manager(manager: Manager) -> None:
    """Raises InvalidArgument if this version of torchft lacks what the adapter needs."""
    require(
        manager,
        """_group_rank _init_sync _max_retries _min_replica_size _pg _store _timeout
        _use_async_quorum torchft.local_sgd:LocalSGD._average torchft.manager:IS_TRITON_AVAILABLE
        torchft.local_sgd:_StreamingDiLoCoFragment._average_grads""",
        "torchft",
    )


@functools.cache
def mark_outer_steps(group_class: type[Any]) -> None:
    """Wraps the methods in which LocalSGD and DiLoCo start their sums, which have no hook."""

    def mark(owner: type, name: str, content: Content) -> None:
        @around(owner, name)
        def marked(method: Any, self: Any) -> Any:
            if not isinstance(group := self._manager._pg, group_class):
                return method(self)
            require(self, "_sync_every", "torchft")
            with group._as_one(content, self._sync_every):
                return method(self)

    mark(local_sgd.LocalSGD, "_average", "parameters")
    mark(local_sgd._StreamingDiLoCoFragment, "_average_grads", "changes")


def route_sums(
    manager: Manager, group: object, is_count: Callable[[torch.Tensor, bool], bool]
) -> None:
    """Tells `group` what each sum of the Manager stands for.

    The group computes an average itself, because the Manager divides only if its caller waits.
    """

    @around(manager, "allreduce")
    def routed(
        allreduce: Any,
        tensor: torch.Tensor,
        should_quantize: bool = False,
        reduce_op: object = ReduceOp.AVG,
    ) -> Any:
        # Without Triton, torchft ignores should_quantize. It would catch an error of the group.
        if should_quantize and torchft.manager.IS_TRITON_AVAILABLE:
            raise InvalidArgument(
                "byzccl does not support should_quantize=True: torchft adds quantized gradients "
                "itself, so they would bypass the rule"
            )
        is_sum, is_average = reduce_op == ReduceOp.SUM, reduce_op == ReduceOp.AVG
        if not ((is_sum or is_average) and tensor.is_floating_point() and manager._pg is group):
            return allreduce(tensor, should_quantize, reduce_op)
        if is_count(tensor, is_sum):
            token = request.set("exact")
        else:
            token, reduce_op = request.set("sum" if is_sum else "average"), ReduceOp.SUM
        try:
            return allreduce(tensor, should_quantize, reduce_op)
        finally:
            request.reset(token)
