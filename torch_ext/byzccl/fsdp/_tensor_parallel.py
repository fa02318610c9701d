# SPDX-License-Identifier: MIT
"""Tensor parallelism beside FSDP2 or HSDP, whose buffers are packed into parts of equal size.

These buffers also hold replicated parameters, and shards may be uneven. So each rank sends its
shards, padded with zeros, and one slice of the replicated gradients. The ranks then gather the
slices of the aggregate, which leaves their copies bitwise equal even if one rank's was faulty.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from byzccl._torch.autograd import accumulation_hooks
from byzccl._torch.fsdp_groups import ParameterGroup
from byzccl._training.refusals import unsupported
from byzccl._training.tensor_parallel import Layout, Share, is_copy
from byzccl.errors import Error
from byzccl.fsdp._buffer_layout import BufferLayout


class _Segment(NamedTuple):
    """The place of one parameter's gradient in a rank's share of FSDP's buffer."""

    size: int
    largest: int
    """The largest `size` in the tensor-parallel group."""
    is_replicated: bool


class Packing:
    """Converts between FSDP's buffer of one reduction and this rank's part of the vote."""

    def __init__(self, segments: list[_Segment], peers: dist.ProcessGroup) -> None:
        self._segments = segments
        self._peers = peers
        self._sizes = [segment.size for segment in segments]
        self._sharded = sum(s.largest for s in segments if not s.is_replicated)
        replicated = sum(s.size for s in segments if s.is_replicated)
        self._slice = -(-replicated // peers.size())

    def pack(self, buffer: torch.Tensor, shards: int = 1) -> torch.Tensor:
        """Returns a new tensor with one row for each of the FSDP shards that `buffer` holds."""
        if buffer.numel() != shards * sum(self._sizes):
            raise Error(
                f"FSDP reduces {buffer.numel()} elements where byzccl expects "
                f"{shards * sum(self._sizes)}, so it cannot find the replicated parameters"
            )
        packed = buffer.new_empty(shards, self._sharded + self._slice)
        if any(segment.size < segment.largest for segment in self._segments):
            packed.zero_()
        replicated = buffer.new_zeros(shards, self._slice * self._peers.size())
        pieces = buffer.view(shards, -1).split(self._sizes, dim=1)
        for place, piece in zip(self._places(packed, replicated), pieces, strict=True):
            place.copy_(piece)
        own = replicated.narrow(1, self._slice * self._peers.rank(), self._slice)
        packed[:, self._sharded :] = own
        return packed

    def unpack(self, row: torch.Tensor, output: torch.Tensor) -> None:
        """Writes one row of the aggregate to `output`. This is a collective operation."""
        replicated = row.new_empty(self._slice * self._peers.size())
        if self._slice:
            slices = list(replicated.split(self._slice))
            dist.all_gather(slices, row[self._sharded :], group=self._peers)
        torch.cat(self._places(row, replicated), out=output)

    def _places(self, sharded: torch.Tensor, replicated: torch.Tensor) -> list[torch.Tensor]:
        """Returns a view for each segment, along the last dimension of one of the two tensors."""
        places, offsets = [], {False: 0, True: 0}
        for size, largest, is_replicated in self._segments:
            source = replicated if is_replicated else sharded
            places.append(source.narrow(-1, offsets[is_replicated], size))
            offsets[is_replicated] += largest
        return places


def _is_split(parameter: Any, group: ParameterGroup) -> bool:
    """Returns whether the parameter lies on more ranks than FSDP has put it on."""
    return bool(parameter.device_mesh.size() > group.mesh.mesh.size())


def _mesh_of(groups: list[ParameterGroup]) -> DeviceMesh:
    """Returns the mesh of the split parameters: FSDP's dimensions, then the tensor-parallel one."""
    meshes: list[DeviceMesh] = [
        p.device_mesh for group in groups for p in group.parameters if _is_split(p, group)
    ]
    ranks = meshes[0].mesh
    own = int((ranks == dist.get_rank()).nonzero()[0, -1])
    if not all(torch.equal(mesh.mesh, ranks) for mesh in meshes) or not all(
        torch.equal(group.mesh.mesh.mesh, ranks[..., own]) for group in groups
    ):
        raise unsupported(
            "with tensor parallelism, dense parameters must have the same data-parallel mesh, and "
            "all split ones the same one-dimensional tensor-parallel mesh. Otherwise the ranks "
            "that share a vote differ between parameters"
        )
    if not all((ranks.diff(dim=d) > 0).all() for d in range(ranks.ndim)):
        raise unsupported(
            "with tensor parallelism, the ranks must ascend along each dimension of the mesh, "
            f"because process groups may order them differently otherwise; got {ranks.tolist()}"
        )
    return meshes[0]


def _is_replicated(parameter: Any, group: ParameterGroup) -> bool:
    return not _is_split(parameter, group) or is_copy(parameter.placements[-1], f'"{group.name}"')


class TensorParallel:
    """The tensor-parallel dimension of a model under fully_shard."""

    def __init__(self, groups: list[ParameterGroup]) -> None:
        """This is a collective operation. Raises InvalidArgument for an unsupported mesh."""
        *data_parallel, peers = _mesh_of(groups).get_all_groups()
        shares = [
            (group, Share(shape.numel(), parameter.dtype, _is_replicated(parameter, group)))
            for group in groups
            for shape, parameter in zip(group.padded_shapes, group.parameters, strict=True)
        ]
        self.layout = Layout([share for _, share in shares], peers, data_parallel, groups[0].device)
        self._segments: dict[ParameterGroup, list[_Segment]] = {group: [] for group in groups}
        for (group, share), largest in zip(shares, self.layout.sizes.amax(0).tolist(), strict=True):
            self._segments[group].append(_Segment(share.size, largest, share.is_copy))
        self.packings: dict[ParameterGroup, Packing] = {}
        """The packing of each group's current reduction."""
        self._checked: set[ParameterGroup] = set()
        self._expected: dict[ParameterGroup, BufferLayout] = {}
        for group in groups:
            group.after_reduction(partial(self._check_buffer, group))

    @torch.no_grad()
    def _check_buffer(self, group: ParameterGroup) -> None:
        if (expected := self._expected.pop(group, None)) is not None:
            expected.check([parameter.grad for parameter in group.parameters])

    def prepare(self, group: ParameterGroup) -> None:
        """Called before FSDP reduces `group`. Raises InvalidArgument if supposed copies differ."""
        gradients = group.unreduced_gradients()
        expected = BufferLayout.of_next_reduction(group)
        segments = [self._segments[group][index] for index in expected.offsets]
        self.packings[group] = Packing(segments, self.layout.peers)
        # An accumulated gradient has an earlier buffer's layout, and a hook may replace a new one.
        if not any(p.grad is not None or accumulation_hooks(p) for p in group.parameters):
            self._expected[group] = expected
        plain = [g for g in gradients if g is not None and not isinstance(g, DTensor)]
        if plain and group not in self._checked:
            self.layout.check_copies(plain, f'"{group.name}"')
            self._checked.add(group)
