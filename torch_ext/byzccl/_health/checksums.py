# SPDX-License-Identifier: MIT
"""Checksums of the bits of tensors."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from byzccl import _C
from byzccl._torch.tensors import local_part, without_torch_function

_FLOATS = {2: torch.float16, 4: torch.float32, 8: torch.float64}


def values_of(tensor: torch.Tensor) -> torch.Tensor | None:
    """Returns a plain alias of the tensor's local values, or None if it is not dense."""
    with without_torch_function():
        if torch.nn.parameter.is_lazy(tensor):
            return None
        data = local_part(tensor).data
        is_dense = data.layout == torch.strided and not (data.is_nested or data.is_quantized)
        is_plain = type(data) is torch.Tensor and (data.is_cpu or data.is_cuda)
    # FSDP frees the storage of a gathered parameter, to which an attribute may still refer.
    return data if is_dense and is_plain and data.untyped_storage().nbytes() else None


def digests(tensors: Sequence[torch.Tensor | None]) -> list[int]:
    """Returns a checksum of the bits of each dense tensor, and 0 for None."""
    parts, counts = [], []
    for tensor in tensors:
        found = []
        if tensor is not None and tensor.numel():
            flat = tensor.resolve_conj().contiguous().view(-1)
            if flat.dtype in _FLOATS.values():
                found = [flat]
            elif flat.element_size() > 1:
                found = [flat.view(_FLOATS[min(flat.element_size(), 8)])]
            else:  # The checksum reads two aligned bytes at a time.
                flat = (flat.clone() if flat.data_ptr() % 2 else flat).view(torch.uint8)
                found = [flat[-1:].half(), flat[: len(flat) // 2 * 2].view(torch.half)]
        parts += found
        counts.append(len(found))
    sums = iter(_C.digests(parts).tolist())
    return [sum(next(sums) % 2**40 for _ in range(count)) for count in counts]
