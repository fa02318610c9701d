# SPDX-License-Identifier: MIT
"""Describes a DDP model and its ranks to the probe."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch.distributed._composable.replicate import DDP as Replicated
from torch.distributed._composable.replicate import replicate
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl._probe.prober import Prober, Settings
from byzccl._probe.survey import Layout
from byzccl._probe.trial import Model
from byzccl._training.voters import MeshCommunicator
from byzccl.communicator import Communicator
from byzccl.ddp import _tensor_parallel
from byzccl.errors import Error


def prober_of(
    ddp: DistributedDataParallel,
    holders: Sequence[torch.nn.Module],
    communicator: Communicator,
    hook: _C.ReducerHook,
    settings: Settings,
) -> Prober:
    """`holders` contain the module to which replicate() was applied, if there is one."""
    replicated = (m for holder in holders for m in holder.modules() if isinstance(m, Replicated))
    roots = (m for m in replicated if getattr(replicate.state(m), "_ddp", None) is ddp)
    root = next(roots, ddp.module)
    # torch takes tensor-parallel parameters out of their modules in the first forward pass.
    known = {id(parameter): name for name, parameter in root.named_parameters()}
    names = [known.get(id(p), f"parameter {i}") for i, p in enumerate(ddp._module_parameters)]
    weak_root, weak_ddp = weakref.ref(root), weakref.ref(ddp)

    def describe() -> Model:
        root, ddp = weak_root(), weak_ddp()
        if root is None or ddp is None:
            raise Error("the model that was to be probed is gone")
        return Model(root, dict(zip(names, ddp._module_parameters, strict=True)), ddp)

    if settings.every and communicator._options.parts == 1 and _tensor_parallel.meshes_of(ddp):
        # With enforce=False the rule sees only DDP's group, but a pass needs the whole mesh.
        ranks = _tensor_parallel.TensorParallel(ddp).layout.ranks
        options = replace(communicator._options, parts=ranks.size(1))
        communicator = MeshCommunicator(ranks, communicator.device, options)
    parts = communicator._options.parts
    return Prober(communicator, Layout(parts, parts), describe, hook, settings)
