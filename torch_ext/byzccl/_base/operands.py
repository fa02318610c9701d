# SPDX-License-Identifier: MIT
"""Prepares the tensors of a collective for the core, which reads and writes their memory."""

from __future__ import annotations

import torch

from byzccl._base.arguments import tensor_of, type_name
from byzccl._torch.compiler import is_recorded, is_transforming
from byzccl._torch.tensors import awaited, is_awaitable, is_dtensor, is_wrapper
from byzccl.errors import InvalidArgument

_ADVICE = "Use byzccl.all_reduce or byzccl.functional.all_reduce, which go through the dispatcher"


def needs_operator(value: object) -> bool:
    """Returns whether torch's dispatcher must see a call with this tensor."""
    if is_transforming() or is_recorded():
        return True
    if not isinstance(value, torch.Tensor):
        return False
    return value.is_meta or (is_wrapper(value) and not is_awaitable(value))


def check_not_recorded(method: str) -> None:
    """Raises InvalidArgument if a trace or a transform would miss a call that has no operator."""
    # torch.compile ends its graph at the call into the core, and so misses nothing.
    if not torch.compiler.is_dynamo_compiling() and (is_transforming() or is_recorded()):
        raise InvalidArgument(
            f"{method} cannot be traced, exported, or transformed by torch.func. {_ADVICE}"
        )


def undistributed_of(value: object, name: str) -> torch.Tensor:
    """Returns `value` if it is a tensor and no DTensor. Raises InvalidArgument otherwise."""
    if is_dtensor(value):
        raise InvalidArgument(
            f"{name} must not be a DTensor, whose ranks may hold different shards. Pass "
            f"{name}.to_local() if all ranks of the group hold the same shard"
        )
    return tensor_of(value, name)


def operand_of(value: object, name: str, is_written: bool = False) -> torch.Tensor:
    """Returns a detached tensor with the memory of `value`. Raises InvalidArgument."""
    tensor = tensor_of(value, name)
    if type(tensor) is not torch.Tensor:
        tensor = undistributed_of(awaited(tensor), name)
        if is_wrapper(tensor):
            got = type_name(tensor)
            raise InvalidArgument(f"{name} must not be a wrapper subclass, got {got}. {_ADVICE}")
    if is_written and _is_expanded(tensor):
        raise InvalidArgument(f"{name} is written, so it must not be expanded: pass its clone()")
    return tensor.detach()


def _is_expanded(tensor: torch.Tensor) -> bool:
    if tensor.layout != torch.strided or tensor.is_nested or tensor.is_contiguous():
        return False
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    return any(size > 1 and stride == 0 for size, stride in steps)


def contiguous(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor if its memory has its values in order, and otherwise such a copy.

    A tensor that is not strided is left for the core to reject on all ranks.
    """
    if tensor.layout != torch.strided:
        return tensor
    if tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg():
        return tensor
    return tensor.clone(memory_format=torch.contiguous_format)


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a view of a complex tensor with two coordinates for each element, and others as is.

    Raises InvalidArgument for a conjugate view.
    """
    if not tensor.is_complex() or tensor.layout != torch.strided:
        return tensor
    if tensor.is_conj():
        raise InvalidArgument("a bucket must not be a conjugate view: pass its resolve_conj()")
    return torch.view_as_real(tensor)
