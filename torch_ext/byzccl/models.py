# SPDX-License-Identifier: MIT
"""Robust gradients for a model under DDP, FSDP2 or HSDP."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import torch

from byzccl import ddp
from byzccl._inputs.timeouts import Timeout
from byzccl.options import DEFAULT_RULE, CommunicatorOptions, RanksPerVoter, StepOptions
from byzccl.rule import RuleLike

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from byzccl import fsdp


def _is_sharded(model: object) -> bool:
    """Returns whether fully_shard was applied to any submodule, without FSDP's slow import."""
    loaded = sys.modules.get("torch.distributed.fsdp")
    if loaded is None or not isinstance(model, torch.nn.Module):
        return False
    return any(isinstance(module, loaded.FSDPModule) for module in model.modules())


def robustify(
    model: torch.nn.Module | object,
    rule: RuleLike = DEFAULT_RULE,
    *,
    algorithm: str = CommunicatorOptions.algorithm,
    timeout: Timeout = CommunicatorOptions.timeout,
    integrity: str = CommunicatorOptions.integrity,
    audit_rate: float | None = CommunicatorOptions.audit_rate,
    sketch_seed: int | None = CommunicatorOptions.sketch_seed,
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
    """Replaces the mean of `model`'s gradients by the robust aggregate of `rule`.

        robust = byzccl.robustify(DistributedDataParallel(model), "krum(f=2)")
        robust = byzccl.robustify(fully_shard(model), "krum(f=2)")

    This calls byzccl.ddp.robustify for a DistributedDataParallel or an object that holds one, and
    byzccl.fsdp.robustify for a module under fully_shard. Call it once, on every rank, before the
    first step. byzccl.options describes the keywords, and byzccl.fsdp.robustify describes `mesh`.

    Raises InvalidArgument as those functions do, and for an option that cannot apply to the model.
    """
    arguments = dict(locals())
    if not _is_sharded(model):
        return ddp.robustify(**arguments)
    from byzccl import fsdp

    return fsdp.robustify(**arguments)
