# SPDX-License-Identifier: MIT
"""Copies nested tensors, such as a batch, and converts them to bytes without pickle."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from byzccl._inputs.arguments import type_name
from byzccl.errors import InvalidArgument

_DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}


class TensorTree(NamedTuple):
    """Dicts, lists and tuples of tensors and plain values, with the tensors taken out."""

    structure: Any
    """The rest, in types that JSON has. It refers to the tensors by index."""
    tensors: list[torch.Tensor]

    @classmethod
    def of(cls, value: object) -> TensorTree:
        """Copies the containers, but no tensor. Raises InvalidArgument for any other type."""
        tensors: list[torch.Tensor] = []
        return cls(_structure(value, tensors), tensors)

    def value(self) -> Any:
        """Returns the value with the same tensors, in new dicts, lists and tuples."""
        return _value(self.structure, self.tensors)

    def copy(self) -> Any:
        """Returns the value with new, dense tensors that keep the order of their dimensions.

        Kernels may round differently for other strides or alignments. All copies agree in both,
        also after to_bytes() and from_bytes().
        """
        copies = []
        for tensor in self.tensors:
            order = _memory_order(tensor)
            dense = tensor.permute(order).clone(memory_format=torch.contiguous_format)
            copies.append(_unpermuted(dense, order))
        return _value(self.structure, copies)

    def to_bytes(self, device: torch.device, limit: int) -> torch.Tensor:
        """Returns a JSON header and the tensors' elements, as [bytes] uint8 on `device`.

        Raises InvalidArgument if that would take more than `limit` bytes.
        """
        orders = [_memory_order(tensor) for tensor in self.tensors]
        dense = [tensor.permute(order) for tensor, order in zip(self.tensors, orders, strict=True)]
        layouts = [
            (str(tensor.dtype), tensor.shape, order, tensor.is_cpu)
            for tensor, order in zip(dense, orders, strict=True)
        ]
        text = json.dumps([self.structure, layouts]).encode()
        header = bytearray(len(text).to_bytes(8, "little") + text)
        if (size := len(header) + sum(tensor.nbytes for tensor in dense)) > limit:
            raise InvalidArgument(f"it takes {size:,} bytes, and max_bytes is {limit:,}")
        parts = [torch.frombuffer(header, dtype=torch.uint8)]
        for tensor in dense:
            flat = torch.empty(tensor.numel(), dtype=tensor.dtype, device=device)
            flat.view(tensor.shape).copy_(tensor)
            parts.append(flat.view(torch.uint8))
        return torch.cat([part.to(device) for part in parts])

    @classmethod
    def from_bytes(cls, message: torch.Tensor) -> TensorTree:
        """Reverses to_bytes(). Tensors that were not on the CPU stay on the message's device."""
        end = 8 + int.from_bytes(bytes(message[:8].tolist()), "little")
        structure, layouts = json.loads(bytes(message[8:end].tolist()))
        tensors = []
        for name, shape, order, is_cpu in layouts:
            dtype = _DTYPES[name]
            begin, end = end, end + torch.Size(shape).numel() * dtype.itemsize
            dense = message[begin:end].clone().view(dtype).view(shape)
            tensors.append(_unpermuted(dense.cpu() if is_cpu else dense, order))
        return cls(structure, tensors)


def _memory_order(tensor: torch.Tensor) -> list[int]:
    if tensor.is_contiguous():
        return list(range(tensor.dim()))
    return sorted(range(tensor.dim()), key=tensor.stride().__getitem__, reverse=True)


def _unpermuted(dense: torch.Tensor, order: list[int]) -> torch.Tensor:
    return dense.permute([order.index(dim) for dim in range(len(order))])


def _structure(value: Any, tensors: list[torch.Tensor]) -> Any:
    if isinstance(value, torch.Tensor):
        if value.requires_grad or value.layout != torch.strided or value.is_nested:
            raise InvalidArgument("the tensors of a batch must be dense and must not require grad")
        tensors.append(value)
        return ["tensor", len(tensors) - 1]
    if isinstance(value, Mapping):
        return ["dict", [_structure(item, tensors) for item in value.items()]]
    if type(value) in (list, tuple):
        return [type(value).__name__, [_structure(item, tensors) for item in value]]
    if value is None or isinstance(value, (int, float, str)):
        return value
    raise InvalidArgument(
        "a batch must consist of tensors, numbers, strings and None, in dicts, lists and plain "
        f"tuples, got {type_name(value)}"
    )


def _value(structure: Any, tensors: list[torch.Tensor]) -> Any:
    if not isinstance(structure, list):
        return structure
    kind, content = structure
    if kind == "tensor":
        return tensors[content]
    container = {"dict": dict, "list": list, "tuple": tuple}[kind]
    return container(_value(item, tensors) for item in content)
