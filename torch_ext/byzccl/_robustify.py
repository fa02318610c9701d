# SPDX-License-Identifier: MIT
"""Robust gradients for a model under DDP, FSDP2, HSDP, DeepSpeed or Megatron-Core."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from typing_extensions import Unpack

from byzccl import ddp
from byzccl._rules.rule import RuleLike
from byzccl._torch.fsdp import is_sharded
from byzccl._training import setting
from byzccl.ddp._wrappers import _in_module, modules_of
from byzccl.options import DdpKeywords, complete, shows

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from byzccl import fsdp

_WRAPPERS = {
    "deepspeed": ("deepspeed", "DeepSpeedEngine"),
    # The adapter names the kinds of this wrapper that it cannot guard.
    "megatron": ("megatron.core.distributed.data_parallel_base", "_BaseDataParallel"),
}
"""The module and the class of the wrapper that each adapter takes."""


def _adapter_of(module: torch.nn.Module) -> str | None:
    """Returns the adapter for a framework's wrapper. It imports no framework."""
    for adapter, (package, name) in _WRAPPERS.items():
        if isinstance(module, getattr(sys.modules.get(package), name, ())):
            return adapter
    return None


def _is_parallel(model: object) -> bool:
    """Returns whether `model` is or holds a module whose gradients the ranks reduce."""
    return any(
        _adapter_of(module) or any(map(is_sharded, module.modules())) or _in_module(module)
        for module in modules_of(model)
    )


def _is_only_process() -> bool:
    if dist.is_initialized():
        return dist.get_world_size() == 1
    return os.environ.get("WORLD_SIZE", "1") == "1"


def _robustify(model: object, rule: RuleLike | None, **options: Any) -> ddp.Robust | fsdp.Robust:
    """Like robustify(), but the function that it calls validates the keywords."""
    modules = modules_of(model)
    for module in modules:
        if adapter := _adapter_of(module):
            chosen = import_module(f"byzccl.integrations.{adapter}")
            robust: fsdp.Robust = chosen.robustify(module, rule, **options)
            return robust
        if any(map(is_sharded, module.modules())):
            from byzccl import fsdp  # Its import is slow.

            return fsdp.robustify(module, rule, **options)
    has_recipe = rule is None or options.get("against")
    if modules and has_recipe and _is_only_process() and not _is_parallel(model):
        from byzccl.fsdp._alone import alone

        return alone(modules[0], setting.arguments_of(rule, DdpKeywords, options))
    return ddp.robustify(model, rule, **options)


@shows(DdpKeywords)
def robustify(
    model: torch.nn.Module | object,
    rule: RuleLike | None = None,
    *,
    mesh: DeviceMesh | None = None,
    **keywords: Unpack[DdpKeywords],
) -> ddp.Robust | fsdp.Robust:
    """Replaces the mean of `model`'s gradients by a robust aggregate.

        robust = byzccl.robustify(ddp_model)  # against faults
        robust = byzccl.robustify(fully_shard(model), "krum(f=2)")

    The rule only combines the gradients. Under each, the update is guarded, every 100th step is a
    check, a damaged replica is repaired, and a damaged model stops the job and is not saved.

    This calls byzccl.ddp.robustify for a DistributedDataParallel, byzccl.fsdp.robustify for a
    module under fully_shard, and the adapter in byzccl.integrations for a DeepSpeed engine or
    Megatron-Core's DDP. Against faults, a job of one process may pass a plain module.
    `model` may also be a trainer that holds one of these. Call it once, on every rank, before the
    first step. byzccl.options describes the keywords, and byzccl.fsdp.robustify describes `mesh`.

    Raises InvalidArgument as those functions do, and for an option that cannot apply to the model.
    """
    return _robustify(model, rule, mesh=mesh, **complete("robustify", DdpKeywords, keywords))
