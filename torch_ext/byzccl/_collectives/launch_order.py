# SPDX-License-Identifier: MIT
"""Detects when the order in which several NCCL communicators launch their work matters."""

from __future__ import annotations

import os

from torch.nn import SyncBatchNorm
from torch.nn.parallel import DistributedDataParallel

from byzccl._messages import warn_in_python

SETTINGS = ("CUDA_DEVICE_MAX_CONNECTIONS", "NCCL_LAUNCH_ORDER_IMPLICIT")
"""Each takes effect when set to 1. The first gives all streams one queue (Megatron-LM requires it).
The second makes NCCL order its communicators by the time of their launches."""

REMEDY = (
    "robustify keeps the order by itself; elsewhere, wait() for each byzccl call before the next "
    "collective of another NCCL group (docs/guide/gpus.md#launch-order), or unset it"
)


def serial() -> list[str]:
    """Returns the SETTINGS that are in effect, as NAME=1."""
    return [f"{name}=1" for name in SETTINGS if os.environ.get(name, "").strip() == "1"]


def matters_for(model: DistributedDataParallel) -> bool:
    """Returns whether the model's hook must launch in the order of the backward pass.

    It must if torch launches NCCL collectives in that pass, or if one of the SETTINGS is in effect.
    """
    gathers_used_parameters = model.find_unused_parameters or model.static_graph
    has_sync_norm = any(isinstance(module, SyncBatchNorm) for module in model.modules())
    return bool(gathers_used_parameters or has_sync_norm or serial())


def problem() -> str:
    """Describes the risk of these settings for asynchronous reductions; empty if none is set."""
    found = serial()
    if not found:
        return ""
    return (
        f"{' and '.join(found)}: a GPU runs in the order of enqueuing, which differs among ranks "
        "if a reduction is still under way when another NCCL group's collective begins; then ranks "
        "wait for each other until the timeout"
    )


def warn() -> None:
    """Issues a RuntimeWarning, at the caller's call site, if one of the settings is in effect."""
    if found := problem():
        warn_in_python(f"{found}; {REMEDY}", RuntimeWarning, stacklevel=3)
