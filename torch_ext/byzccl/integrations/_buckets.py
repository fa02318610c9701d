# SPDX-License-Identifier: MIT
"""Reduces the gradient buckets of a framework that has no communication hook."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from byzccl import fsdp
from byzccl._monitor.model import WeakModel
from byzccl._monitor.sources.replica_guard import ReplicaGuard
from byzccl._torch.autograd import is_in_backward
from byzccl._training import running_statistics
from byzccl.fsdp._expert_checks import GroupReplicas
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
    reduced_by: Callable[[Sequence[int]], set[int]] | None = None,
) -> None:
    """Tells the monitor about the model. `has_shards` if each rank updates only a part.

    `stepped(module)` gives the tensors that the optimizer updates, which may be master weights.
    With experts, `reduced_by(ranks)` gives the ids of the tensors whose replicas those ranks hold.
    """

    def parameters(root: torch.nn.Module) -> dict[str, torch.Tensor]:
        own: dict[str, torch.Tensor] = dict(root.named_parameters())
        masters = enumerate(x for x in stepped(root) if not isinstance(x, torch.nn.Parameter))
        return own | {f"{k} of the master weights": each for k, each in masters}

    running_statistics.guard(module, robust.enforce, robust._job)
    if has_shards:
        robust._job.describe(WeakModel(module, has_shards=True))
        return
    robust._job.describe(model := WeakModel(module, parameters, has_shards=robust._has_experts))
    monitor, communicators = robust._job.monitor, robust.communicators
    if reduced_by is None:
        monitor.add(ReplicaGuard(model, communicators[0], has_masters=True))
        return
    for index, each in enumerate(communicators):
        ids = partial(reduced_by, each.global_ranks)
        monitor.add(GroupReplicas(model, communicators, index, ids, has_masters=True))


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

    def __init__(self, robust: fsdp.Robust, index: int = 0) -> None:
        """`index` is that of the communicator among the model's. Experts have the later ones."""
        self.robust = robust
        self._selections = (robust._selections, *robust._experts)[index]
        self._communicator = robust.communicators[index]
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
