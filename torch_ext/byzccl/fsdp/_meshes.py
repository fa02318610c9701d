# SPDX-License-Identifier: MIT
"""Sorts a model's parameter groups by the ranks that reduce them, and replaces their reductions."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch.distributed.device_mesh import DeviceMesh

from byzccl import _C
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.voters import MeshCommunicator
from byzccl._torch.fsdp_groups import ParameterGroup, ranks_of
from byzccl._training.refusals import unsupported
from byzccl._training.unknown_rule import Members
from byzccl.fsdp._hsdp import Replicas, Unreduced, in_shard_order
from byzccl.fsdp._narrowing import Narrowing
from byzccl.fsdp._non_finite import Isolation
from byzccl.fsdp._reduce_scatter import GroupReduceScatter, SplitReduceScatter
from byzccl.fsdp._robust import Robust, over_groups, over_rows
from byzccl.fsdp._selections import Selections
from byzccl.fsdp._tensor_parallel import TensorParallel


class _ShardCommunicator(Communicator):
    """FSDP waits for each reduce-scatter, so NCCL needs no memory for overlapping all-reduces."""

    _expects_reduce_scatter = True


def _is_shard(parameter: Any, group: ParameterGroup) -> bool:
    """Returns whether it is split beyond FSDP's mesh, with no copy outside that mesh."""
    mesh, replicas = parameter.device_mesh, group.replicate_group
    copies = math.prod(mesh.size(d) for d, x in enumerate(parameter.placements) if x.is_replicate())
    is_split: bool = mesh.size() > group.mesh.mesh.size()
    return is_split and copies == (1 if replicas is None else replicas.size())


class Mesh:
    """Parameter groups with the same voters: ranks, HSDP's replicas or tensor-parallel groups."""

    def __init__(
        self, groups: list[ParameterGroup], given: DeviceMesh | None = None, is_dense: bool = True
    ) -> None:
        """This is a collective operation. `given` is the `mesh` of robustify."""
        self.groups, first = groups, groups[0]
        self._has_replicas = given is not None or first.replicate_group is not None
        self.ranks = ranks_of(first.mesh if given is None else given)
        """The global ranks [voters, parts]."""
        self.split: TensorParallel | None = None
        self.replicas: Replicas | None = None
        self.narrowing: Narrowing | None = None
        self.isolation: Isolation
        """It exists after connect() or join()."""
        # Different experts may get different decisions, but copies of a parameter must not.
        is_one_vote = is_dense or not all(_is_shard(p, x) for x in groups for p in x.parameters)
        if is_one_vote and any(group.is_split_further for group in groups):
            _C.check_training(is_tensor_parallel=True, has_mesh=given is not None)
            self.split = TensorParallel(groups)
            self.ranks = self.split.layout.ranks
        elif self._has_replicas:
            self.ranks = in_shard_order(self.ranks, first)
        self._has_parts = self._has_replicas or self.split is not None
        places = ((x.shard_group, x.device) for x in groups if x.shard_group is not None)
        self._places = list(dict.fromkeys(places))

    def elements(self, ranks: int) -> int:
        """Returns the trainable elements on a model's `ranks`, if all experts have one size."""
        trained = (p for group in self.groups for p in group.parameters if p.requires_grad)
        own = self.ranks.numel()
        return sum(p.numel() * ranks // max(own, p.device_mesh.size()) for p in trained)

    def members(self) -> Members:
        """Returns the ranks that connect() connects first."""
        return self.ranks if self._has_parts else self._places[0][0]

    def connect(self, arguments: Mapping[str, Any]) -> Robust:
        """Makes these the voters of a new Robust."""
        if self._has_parts:
            robust = over_rows(self.ranks, self.groups[0], arguments)
        else:
            robust = over_groups(self._places, arguments, _ShardCommunicator)
        self._replace_reductions(robust._selections, robust.communicators)
        return robust

    def join(self, robust: Robust) -> Selections:
        """Adds these groups to `robust` as experts."""
        options = replace(robust.communicators[0]._options, parts=self.ranks.size(1))
        device = self.groups[0].device
        communicator = (
            MeshCommunicator(self.ranks, device, options)
            if self._has_parts
            else _ShardCommunicator(self._places[0][0], device=device, **vars(options))
        )
        selections = robust._add_experts(communicator)
        self._replace_reductions(selections, [communicator])
        return selections

    def _replace_reductions(self, selections: Selections, among: Sequence[Communicator]) -> None:
        isolation = self.isolation = Isolation(selections, among)
        if self._has_replicas:
            self.replicas = Replicas(among[0], selections, isolation, self.split)
        elif self.split is None:
            self.narrowing = Narrowing(self.groups, selections, among[0]._options)
        indices: dict[Hashable, int] = dict(zip(self._places, range(len(among)), strict=False))
        for group in self.groups:
            if self.replicas is not None:
                if group.replicate_group is not None:
                    group.mesh.replicate_process_group = Unreduced(group.replicate_group)
                group.all_reduce_with(partial(self.replicas.reduce, group))
            elif self.split is not None:
                group.scatter_with(
                    SplitReduceScatter(group, among[0], selections, isolation, self.split)
                )
            else:
                k = indices.get((group.shard_group, group.device), 0)
                group.scatter_with(GroupReduceScatter(group, among[k], selections, isolation, k))


def _is_trained(groups: Sequence[ParameterGroup]) -> bool:
    return any(p.requires_grad for group in groups for p in group.parameters)


def meshes_of(groups: list[ParameterGroup], given: DeviceMesh | None) -> list[Mesh]:
    """Returns the dense groups, whose mesh is the largest that is trained, and then the experts.

    This is a collective operation. Raises InvalidArgument.
    """
    if given is not None:
        if len({group.replicate_group is None for group in groups}) > 1:
            raise unsupported("mesh does not apply if only some parameters have replicas already")
        return [Mesh(groups, given)]
    ranks = {group: ranks_of(group.mesh) for group in groups}
    lead = max(groups, key=lambda group: (_is_trained([group]), ranks[group].numel()))

    def key(group: ParameterGroup) -> Hashable:
        if group.replicate_group is not None:
            return str(ranks[group].tolist())
        if lead.replicate_group is None and ranks[group].shape == ranks[lead].shape:
            return None  # Equally many ranks fit one rule, even if they are not the same.
        return tuple(group.shard_ranks), group.device

    by_mesh = defaultdict[Hashable, list[ParameterGroup]](list)
    for group in groups:
        by_mesh[key(group)].append(group)
    dense = Mesh(by_mesh.pop(key(lead)))
    if by_mesh and dense.ranks.numel() == 1:
        raise unsupported("no two ranks train the same parameter, so a rule has nothing to compare")
    is_one_group = len({tuple(group.shard_ranks) for group in dense.groups}) == 1
    meshes = [dense]
    for others in by_mesh.values():
        if not _is_trained(others) and ranks[others[0]].numel() > ranks[lead].numel():
            continue  # A warning names these parameters if they are unfrozen.
        meshes.append(experts := Mesh(others, is_dense=False))
        if not (is_one_group and torch.isin(experts.ranks, dense.ranks).all()):
            raise unsupported(
                f'the meshes of "{lead.name}" and "{others[0].name}" differ, and no mesh contains '
                "the ranks of all others. Call robustify on each part of the model separately"
            )
    return meshes
