# SPDX-License-Identifier: MIT
"""The conditions under which a hook can reduce the gradients of a DDP module."""

from __future__ import annotations

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl._torch import ddp as torch_ddp
from byzccl._training.refusals import unsupported
from byzccl.ddp._copies import is_copy, is_robust
from byzccl.errors import InvalidArgument

_DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)

_ADVICE = {  # keyed by a substring of the hook's name
    "bf16_compress": 'leave it out, and call robustify with compress="bf16"',
    "fp16_compress": 'leave it out, and call robustify with compress="fp16"',
    "powerSGD": "leave it out, as it needs sums over all ranks, which no rule can guard",
}


def check_alone(model: DistributedDataParallel) -> None:
    """Raises InvalidArgument, with advice, if the model already has a communication hook."""
    if not (hooks := torch_ddp.comm_hooks(model)):
        return
    name = getattr(hooks[0], "__name__", "an object")
    advice = [text for part, text in _ADVICE.items() if part in name]
    raise unsupported(
        f"the model has a communication hook already ({name}), and DDP takes one: "
        + (advice[0] if advice else "rebuild DDP without it")
    )


def managed_parameters(model: DistributedDataParallel) -> list[torch.Tensor]:
    """Returns the parameters that DDP reduces: those neither ignored nor frozen at its start."""
    return _C.reduced_parameters(model.reducer)


def managed_device(model: DistributedDataParallel) -> torch.device:
    """Returns the device of the gradients that DDP manages.

    Raises InvalidArgument if the hook would not see every gradient, or the library cannot reduce
    them.
    """
    torch_ddp.check(model)
    if is_robust(model):
        raise InvalidArgument(
            "the model has a communication hook already, that of robustify: call it once, and set "
            "robust.rule for another rule"
        )
    if not is_copy(model):
        check_alone(model)
    managed = managed_parameters(model)
    dtypes = sorted({str(p.dtype) for p in managed if p.dtype.to_real() not in _DTYPES})
    if dtypes:
        raise unsupported(
            f"gradients must be complex, float64, float32 or 16-bit floats, got {', '.join(dtypes)}"
        )
    devices = sorted({str(p.device) for p in managed})
    if len(devices) != 1 or managed[0].device.type not in ("cpu", "cuda"):
        raise unsupported(
            f"gradients must be on the CPU or on one CUDA device, got {', '.join(devices)}"
        )
    device: torch.device = managed[0].device
    return device
