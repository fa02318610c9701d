# SPDX-License-Identifier: MIT
"""Robust gradients for a model under DDP, FSDP2, HSDP, DeepSpeed or Megatron-Core."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from importlib import import_module
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore

from byzccl import ddp
from byzccl._inputs.timeouts import Timeout
from byzccl._training import setting
from byzccl._training.voters import Voters
from byzccl.ddp._wrappers import _in_module, modules_of
from byzccl.machine import this_machine
from byzccl.options import DEFAULT_RULE, CommunicatorOptions, RanksPerVoter, StepOptions
from byzccl.rule import RuleLike

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from byzccl import fsdp

_WRAPPERS = {
    "deepspeed": ("deepspeed", "DeepSpeedEngine"),
    # The adapter names the kinds of this wrapper that it cannot guard.
    "megatron": ("megatron.core.distributed.data_parallel_base", "_BaseDataParallel"),
}
"""The module and the class of the wrapper that each adapter takes."""


def _is_sharded(module: torch.nn.Module) -> bool:
    """Returns whether fully_shard was applied to any submodule, without FSDP's slow import."""
    loaded = sys.modules.get("torch.distributed.fsdp")
    return loaded is not None and any(isinstance(m, loaded.FSDPModule) for m in module.modules())


def _adapter_of(module: torch.nn.Module) -> str | None:
    """Returns the adapter for a framework's wrapper. It imports no framework."""
    for adapter, (package, name) in _WRAPPERS.items():
        if isinstance(module, getattr(sys.modules.get(package), name, ())):
            return adapter
    return None


def _is_parallel(model: object) -> bool:
    """Returns whether `model` is or holds a module whose gradients the ranks reduce."""
    return any(
        _adapter_of(module) or _is_sharded(module) or _in_module(module)
        for module in modules_of(model)
    )


def _is_only_process() -> bool:
    if dist.is_initialized():
        return dist.get_world_size() == 1
    return os.environ.get("WORLD_SIZE", "1") == "1"


def _alone(arguments: Mapping[str, Any]) -> fsdp.Robust:
    """Returns a Robust that has nothing to reduce. Frameworks wrap no model in a single process."""
    from byzccl import fsdp
    from byzccl.fsdp._selections import Selections

    rule, options, step = chosen = setting.choose(arguments, 1)
    selections = Selections(rule, 1, 0, options, step)
    machines = (this_machine(torch.device("cpu")),)
    voters = Voters(0, True, lambda: (0,), machines, HashStore(), "rank")
    setting.announce(chosen, voters)
    return fsdp.Robust(selections, [], voters)


def _robustify(model: object, rule: RuleLike, **options: Any) -> ddp.Robust | fsdp.Robust:
    """Like robustify(), but it passes on any keyword, and so also the deprecated ones."""
    modules = modules_of(model)
    for module in modules:
        if adapter := _adapter_of(module):
            chosen = import_module(f"byzccl.integrations.{adapter}")
            robust: fsdp.Robust = chosen.robustify(module, rule, **options)
            return robust
        if _is_sharded(module):
            from byzccl import fsdp

            return fsdp.robustify(module, rule, **options)
    if modules and options.get("against") and _is_only_process() and not _is_parallel(model):
        return _alone({"rule": rule, **options})
    return ddp.robustify(model, rule, **options)


def robustify(
    model: torch.nn.Module | object,
    rule: RuleLike = DEFAULT_RULE,
    *,
    against: str | None = StepOptions.against,
    probe_every: int = 0,
    exclude_file: str | os.PathLike[str] | None = None,
    algorithm: str = CommunicatorOptions.algorithm,
    timeout: Timeout = CommunicatorOptions.timeout,
    integrity: str = CommunicatorOptions.integrity,
    audit_rate: float | None = CommunicatorOptions.audit_rate,
    sketch_seed: int | None = CommunicatorOptions.sketch_seed,
    planned: bool = CommunicatorOptions.planned,
    fused: str = CommunicatorOptions.fused,
    ranks_per_voter: RanksPerVoter = CommunicatorOptions.ranks_per_voter,
    weights: float | None = StepOptions.weights,
    participating: bool = StepOptions.participating,
    weight_cap: float = StepOptions.weight_cap,
    enforce: bool = StepOptions.enforce,
    survive: bool = StepOptions.survive,
    momentum: float = StepOptions.momentum,
    compress: str | None = StepOptions.compress,
    robust_buffers: bool = StepOptions.robust_buffers,
    mesh: DeviceMesh | None = None,
) -> ddp.Robust | fsdp.Robust:
    """Replaces the mean of `model`'s gradients by a robust aggregate.

        robust = byzccl.robustify(DistributedDataParallel(model), against="faults", probe_every=100)
        robust = byzccl.robustify(fully_shard(model), "krum(f=2)")

    This calls byzccl.ddp.robustify for a DistributedDataParallel, byzccl.fsdp.robustify for a
    module under fully_shard, and the adapter in byzccl.integrations for a DeepSpeed engine or
    Megatron-Core's DDP. With against="faults", a job of one process may pass a plain module.
    `model` may also be a trainer that holds one of these. Call it once, on every rank, before the
    first step. byzccl.options describes the keywords, and byzccl.fsdp.robustify describes `mesh`.

    Raises InvalidArgument as those functions do, and for an option that cannot apply to the model.
    """
    return _robustify(**locals())
