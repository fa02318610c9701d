# SPDX-License-Identifier: MIT
"""Checksums of the bits of tensors."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from byzccl import _C
from byzccl._base.interrupts import is_interrupt
from byzccl._torch.tensors import local_part, without_torch_function


def values_of(tensor: torch.Tensor | None) -> torch.Tensor | None:
    """Returns a plain alias of the tensor's local values, or None if they cannot be read so."""
    if tensor is None:
        return None
    try:  # An inspection reads thousands of tensors, so this avoids context managers.
        if type(tensor) in (torch.Tensor, torch.nn.Parameter):
            return _if_dense(tensor.data)
        with without_torch_function():
            is_lazy = torch.nn.parameter.is_lazy(tensor)
            return None if is_lazy else _if_dense(local_part(tensor).data)
    except Exception as error:  # A subclass such as ShardedTensor lacks many operators.
        if is_interrupt(error):
            raise
        return None


def _if_dense(data: torch.Tensor) -> torch.Tensor | None:
    is_dense = data.layout == torch.strided and not (data.is_nested or data.is_quantized)
    is_plain = type(data) is torch.Tensor and (data.is_cpu or data.is_cuda)
    # FSDP frees the storage of a gathered parameter, to which an attribute may still refer.
    return data if is_dense and is_plain and data.untyped_storage().nbytes() else None


def in_memory_order(tensor: torch.Tensor) -> torch.Tensor:
    """That order needs no copy of a tensor in channels_last."""
    return tensor if tensor.is_contiguous() else tensor.permute(tensor.dim_order())


def digests(tensors: Sequence[torch.Tensor | None]) -> list[int]:
    """Returns a checksum of the bits of each dense tensor, and 0 for None."""
    # Callers add these up in int64.
    sums = iter(_C.digests([each for each in tensors if each is not None]).tolist())
    return [0 if each is None else next(sums) % 2**40 for each in tensors]


def checksums_of(tensors: Sequence[torch.Tensor | None]) -> list[int]:
    """Returns the digests() of the local values of any tensors, and 0 for an unreadable one."""
    values = map(values_of, tensors)
    return digests([None if each is None else in_memory_order(each) for each in values])
