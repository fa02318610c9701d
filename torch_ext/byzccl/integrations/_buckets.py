# SPDX-License-Identifier: MIT
"""Reduces the gradient buckets of a framework that has no communication hook."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist

from byzccl import fsdp
from byzccl._elastic.replica_guard import ReplicaGuard
from byzccl._health.model import WeakModel
from byzccl._torch.autograd import is_in_backward
from byzccl.fsdp._robust import over_groups
from byzccl.fsdp._selections import Wait


def connect(
    group: dist.ProcessGroup, device: torch.device, arguments: Mapping[str, Any]
) -> BucketReducer:
    """Returns a reducer for the result of setting.arguments_of()."""
    return BucketReducer(over_groups([(group, device)], arguments))


def describe(
    robust: fsdp.Robust,
    module: torch.nn.Module,
    stepped: Callable[[torch.nn.Module], Iterable[torch.Tensor]],
    *,
    has_shards: bool,
) -> None:
    """Tells the monitor about the model. `has_shards` if each rank updates only a part.

    `stepped(module)` gives the tensors that the optimizer updates, which may be master weights.
    """

    def parameters(root: torch.nn.Module) -> dict[str, torch.Tensor]:
        own: dict[str, torch.Tensor] = dict(root.named_parameters())
        masters = enumerate(x for x in stepped(root) if not isinstance(x, torch.nn.Parameter))
        return own | {f"{k} of the master weights": each for k, each in masters}

    if has_shards:
        robust._job.describe(WeakModel(module, has_shards=True))
    else:
        robust._job.describe(model := WeakModel(module, parameters))
        robust._job.monitor.add(ReplicaGuard(model, robust.communicators[0], has_masters=True))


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
    """Runs one selection for each bucket, in which each rank of a group is one vote."""

    def __init__(self, robust: fsdp.Robust) -> None:
        self.robust = robust
        self._selections = robust._selections
        self._communicator = robust.communicators[0]
        self._reductions = 0

    def reductions(self) -> int:
        """Returns the number of reductions that have begun."""
        return self._reductions

    def start(
        self, name: str, bucket: torch.Tensor, factor: float = 1, shard: torch.Tensor | None = None
    ) -> Wait:
        """Starts an all-reduce or a reduce-scatter, as Selections.start() describes."""
        self._reductions += 1
        self._selections.begin(bucket)
        return self._selections.start(name, self._communicator, bucket, factor, shard)
