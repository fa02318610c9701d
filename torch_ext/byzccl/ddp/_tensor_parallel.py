# SPDX-License-Identifier: MIT
"""Tensor parallelism beside DDP, whose hook reduces the buckets in place as usual.

A replicated gradient must count once, so only the first rank of a tensor-parallel group sends it,
and the others send zeros. That rank then broadcasts the aggregate, which keeps the copies bitwise
equal even if one of them had a faulty gradient.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl._torch import ddp as torch_ddp
from byzccl._torch.autograd import at_end_of_backward
from byzccl._torch.c10d import broadcast_coalesced
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.ddp import sharding_of
from byzccl._training.refusals import unsupported
from byzccl._training.tensor_parallel import Layout, Share, is_copy
from byzccl.ddp._managed import managed_parameters


def _spec_of(parameter: torch.Tensor) -> Any:
    """Returns the mesh and placements of a parameter on several ranks, and otherwise None."""
    spec = sharding_of(parameter) or parameter
    mesh = getattr(spec, "device_mesh", None)
    return spec if mesh is not None and mesh.size() > 1 else None


def meshes_of(model: DistributedDataParallel) -> list[Any]:
    """Returns the mesh of each tensor-parallel parameter that DDP does not ignore.

    Frozen ones count, because the ranks that share them hold copies of the other parameters.
    """
    # A frozen DTensor that torch has not prepared for DDP may belong to fully_shard instead.
    parameters = [p for p in torch_ddp.parameters(model) if p.requires_grad or sharding_of(p)]
    specs = map(_spec_of, parameters)
    return [spec.device_mesh for spec in specs if spec is not None]


class TensorParallel:
    """The tensor-parallel dimension of a DDP module."""

    def __init__(self, model: DistributedDataParallel) -> None:
        """This is a collective operation. Raises InvalidArgument for an unsupported layout."""
        self._parameters = managed_parameters(model)
        meshes = meshes_of(model)
        if meshes[0].ndim != 1 or not all(torch.equal(m.mesh, meshes[0].mesh) for m in meshes):
            raise unsupported(
                "with tensor parallelism, all split parameters must have the same one-dimensional "
                "mesh. Otherwise the ranks that share a vote differ between parameters"
            )
        self._peers = meshes[0].get_group()
        self._copies = {
            id(parameter): parameter
            for parameter in self._parameters
            if (spec := _spec_of(parameter)) is None or is_copy(spec.placements[0], "the model")
        }
        shares = [Share(p.numel(), p.dtype, id(p) in self._copies) for p in self._parameters]
        self.layout = Layout(shares, self._peers, [model.process_group], self._parameters[0].device)
        if (self.layout.sizes != self.layout.sizes[0]).any():
            raise unsupported(
                "the ranks of a tensor-parallel group need equal buckets under DDP, so each "
                "parameter must have the same size on all of them. Make the split dimensions "
                f"multiples of {self._peers.size()}, or use fully_shard, which takes uneven shards"
            )
        self._unchecked = [p for p in self._copies.values() if _spec_of(p) is None]
        """Only their gradients can show that these parameters are copies."""
        self._local: dict[int, torch.Tensor] = {}
        """This rank's own gradients of the copies, until they have been checked."""
        self._may_be_unused = model.find_unused_parameters or model.static_graph
        self._bucket_bytes = model.broadcast_bucket_size
        self._awaited: set[int] | None = None
        """The parameters whose gradients DDP still expects; None if it reduces nothing."""
        self._is_scheduled = False

    def attach(self, model: DistributedDataParallel) -> None:
        """Registers hooks that run before the Reducer's, for as long as the Reducer lives."""
        for parameter in self._parameters:
            if self._copies and parameter.requires_grad:
                handle = parameter.register_post_accumulate_grad_hook(self._after_gradient)
                weakref.finalize(model.reducer, handle.remove)

    def before_forward(self, model: DistributedDataParallel) -> None:
        if torch.is_grad_enabled() and model.require_backward_grad_sync:
            self._awaited, self._is_scheduled = set(map(id, self._parameters)), False
            self._local = {}

    @outside_compiler
    def _after_gradient(self, parameter: torch.Tensor) -> None:
        if self._awaited is None:
            return
        if not self._is_scheduled:
            self._is_scheduled = True
            at_end_of_backward(self._after_backward)
            if self._may_be_unused:  # DDP also sends what an unused parameter has accumulated.
                for copy in self._copies.values():
                    self._count_once(copy)
        self._awaited.discard(id(parameter))
        if id(parameter) in self._copies:
            self._count_once(parameter)

    def _count_once(self, copy: torch.Tensor) -> None:
        if copy.grad is None:
            return
        gradient, is_first = copy.grad.detach(), self._peers.rank() == 0
        if self._unchecked:
            self._local[id(copy)] = gradient + (0 if is_first else self._local.get(id(copy), 0))
        if not is_first:
            gradient.zero_()

    def _after_backward(self) -> None:
        self._is_scheduled = False
        # Several backward passes may contribute to one reduction.
        if self._may_be_unused or not self._awaited:
            self._awaited = None
            at_end_of_backward(self._share)  # The Reducer's own callback comes in between.

    def _share(self) -> None:
        gradients = [copy.grad.detach() for copy in self._copies.values() if copy.grad is not None]
        if gradients:
            broadcast_coalesced(self._peers, gradients, self._bucket_bytes, 0)
        if self._unchecked:
            local, self._local = self._local, {}
            own = [local[id(p)] if id(p) in local else torch.zeros_like(p) for p in self._unchecked]
            self.layout.check_copies(own, "the model")
            self._unchecked = []
