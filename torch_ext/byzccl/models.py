# SPDX-License-Identifier: MIT
"""Robust gradients for a model under DDP, FSDP2, HSDP or DeepSpeed."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any

import torch

from byzccl import ddp
from byzccl._inputs.timeouts import Timeout
from byzccl.ddp._wrappers import modules_of
from byzccl.options import DEFAULT_RULE, CommunicatorOptions, RanksPerVoter, StepOptions
from byzccl.rule import RuleLike

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from byzccl import fsdp


def _is_sharded(module: torch.nn.Module) -> bool:
    """Returns whether fully_shard was applied to any submodule, without FSDP's slow import."""
    loaded = sys.modules.get("torch.distributed.fsdp")
    return loaded is not None and any(isinstance(m, loaded.FSDPModule) for m in module.modules())


def _is_engine(module: torch.nn.Module) -> bool:
    return isinstance(module, getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", ()))


def _robustify(model: object, rule: RuleLike, **options: Any) -> ddp.Robust | fsdp.Robust:
    """Like robustify(), but it passes on any keyword, and so also the deprecated ones."""
    for module in modules_of(model):
        if _is_engine(module):
            from byzccl.integrations import deepspeed

            return deepspeed.robustify(module, rule, **options)
        if _is_sharded(module):
            from byzccl import fsdp

            return fsdp.robustify(module, rule, **options)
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
    module under fully_shard, and byzccl.integrations.deepspeed.robustify for a DeepSpeed engine.
    `model` may also be a trainer that holds one of these. Call it once, on every rank, before the
    first step. byzccl.options describes the keywords, and byzccl.fsdp.robustify describes `mesh`.

    Raises InvalidArgument as those functions do, and for an option that cannot apply to the model.
    """
    return _robustify(**locals())
