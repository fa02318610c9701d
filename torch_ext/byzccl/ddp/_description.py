# SPDX-License-Identifier: MIT
"""What robustify reads from a model under DDP, before it changes anything."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl._monitor.model import WeakModel
from byzccl._torch import ddp as torch_ddp
from byzccl.ddp._managed import managed_device
from byzccl.ddp._tensor_parallel import meshes_of
from byzccl.ddp._wrappers import ddp_of, modules_of


class Description(NamedTuple):
    """It holds the model, so nothing may keep it after the set-up."""

    ddp: DistributedDataParallel
    holders: list[torch.nn.Module]
    """The modules that the program has passed, which may have more parameters than DDP manages."""
    root: torch.nn.Module
    """DDP's module, or the one to which replicate() was applied."""
    weak: WeakModel
    device: torch.device
    is_tensor_parallel: bool


def describe(model: object) -> Description:
    """Raises InvalidArgument unless `model` holds one DDP whose hook would see every gradient."""
    ddp, holders = ddp_of(model), modules_of(model)
    device, root = managed_device(ddp), torch_ddp.root_of(ddp, holders)
    # torch takes tensor-parallel parameters out of their modules in the first forward pass.
    known = {id(parameter): name for name, parameter in root.named_parameters()}
    names = [known.get(id(p), f"parameter {i}") for i, p in enumerate(torch_ddp.parameters(ddp))]
    weak = WeakModel(root, lambda x: dict(zip(names, torch_ddp.parameters(x), strict=True)), ddp)
    return Description(ddp, holders, root, weak, device, bool(meshes_of(ddp)))
