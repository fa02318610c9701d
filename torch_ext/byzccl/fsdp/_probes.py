# SPDX-License-Identifier: MIT
"""Describes a model under FSDP2 or HSDP, and its ranks, to the probe."""

from __future__ import annotations

import weakref
from collections.abc import Sequence

import torch
import torch.distributed as dist

from byzccl._probe import sharded
from byzccl._probe.prober import NEEDS, Prober, Settings
from byzccl._probe.survey import Layout
from byzccl._probe.trial import Model
from byzccl.communicator import Communicator
from byzccl.errors import Error, InvalidArgument
from byzccl.fsdp._groups import ParameterGroup
from byzccl.fsdp._selections import Selections
from byzccl.fsdp._tensor_parallel import TensorParallel


def check(groups: Sequence[ParameterGroup]) -> None:
    """Raises InvalidArgument if the ranks that hold the model differ between parameters."""
    shards = (group.shard_group for group in groups if group.shard_group is not None)
    if len({tuple(dist.get_process_group_ranks(group)) for group in shards}) > 1:
        raise InvalidArgument(f"probe_every {NEEDS}")


def prober_of(
    model: torch.nn.Module,
    communicator: Communicator,
    selections: Selections,
    split: TensorParallel | None,
    has_replicas: bool,
    settings: Settings,
) -> Prober:
    reference = weakref.ref(model)

    def describe() -> Model:
        if (root := reference()) is None:
            raise Error("the model that was to be probed is gone")
        return Model(root, sharded.shards(root))

    computing = 1 if split is None else split.layout.peers.size()
    holding = communicator._options.parts if has_replicas else communicator.size
    return Prober(communicator, Layout(computing, holding), describe, selections.watched, settings)
