# SPDX-License-Identifier: MIT
"""Takes the tensors out of a model's arguments, and converts both to bytes without pickle."""

from __future__ import annotations

import inspect
import json
import sys
from collections import OrderedDict
from enum import Enum
from types import SimpleNamespace
from typing import Any

import torch

from byzccl._base.arguments import DTYPES, type_name
from byzccl._base.nested import Nested
from byzccl._torch.tensors import is_dtensor, local_part
from byzccl.errors import InvalidArgument

_BASES = (OrderedDict, dict, list, SimpleNamespace, object)
_MAX_VALUES = 200_000


class TensorTree(Nested):
    """A nested value, as a structure in the types of JSON and the tensors that it refers to.

    A message cannot name code. The receiver takes each class from its own value, and also each
    object that is not data, such as a function or a module.
    """

    def __init__(self, value: object) -> None:
        """Copies no tensor. Raises InvalidArgument for a sparse or nested tensor."""
        super().__init__((dict, list, tuple))
        self._received: list[torch.Tensor] = []
        self.tensors: list[torch.Tensor] = []
        self._indices: dict[int, int] = {}
        self._examples: dict[str, list[Any]] = {}
        """The objects of each class, in the order in which they occur."""
        self._open: set[int] = set()
        self._count = 0
        self._structure = self._describe(value)

    def objects(self) -> list[object]:
        """Returns the objects of all other classes than tensors and built-in containers."""
        return [example for examples in self._examples.values() for example in examples]

    def to_bytes(self, limit: int) -> torch.Tensor:
        """Returns a JSON header and the tensors' elements, as [bytes] uint8 on the CPU.

        Raises InvalidArgument if that would take more than `limit` bytes.
        """
        dense, layouts = [], []
        for given in self.tensors:
            plain = local_part(given.detach())
            order = _memory_order(plain)
            dense.append(plain.permute(order))
            flags = plain.is_cpu, given.requires_grad, given.is_leaf
            layouts.append((str(plain.dtype), dense[-1].shape, order, *flags))
        text = json.dumps([self._structure, layouts]).encode()
        header = bytearray(len(text).to_bytes(8, "little") + text)
        if (size := len(header) + sum(tensor.nbytes for tensor in dense)) > limit:
            raise InvalidArgument(f"it takes {size:,} bytes, and max_bytes is {limit:,}")
        parts = [torch.frombuffer(header, dtype=torch.uint8)]
        for tensor in dense:
            flat = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
            flat.view(tensor.shape).copy_(tensor)
            parts.append(flat.view(torch.uint8))
        return torch.cat(parts)

    def read(self, message: torch.Tensor, device: torch.device) -> Any:
        """Returns the value in another tree's to_bytes(), with new tensors on the CPU or `device`.

        Kernels may round differently for other strides or alignments, in which all copies agree.
        Raises InvalidArgument if the message needs a class that this tree does not have.
        """
        end = 8 + int.from_bytes(bytes(message[:8].tolist()), "little")
        structure, layouts = json.loads(bytes(message[8:end].tolist()))
        tensors = []
        for name, shape, order, is_cpu, requires_grad, is_leaf in layouts:
            dtype = DTYPES[name]
            begin, end = end, end + torch.Size(shape).numel() * dtype.itemsize
            dense = message[begin:end].to("cpu" if is_cpu else device, copy=True)
            tensor = dense.view(dtype).view(shape).permute(sorted(order, key=order.__getitem__))
            tensor = tensor.detach().requires_grad_(requires_grad)
            tensors.append(tensor if is_leaf else tensor.clone())
        self._received = tensors
        try:
            return self._build(structure)
        finally:
            self._received = []

    def _describe(self, value: Any, name: str = "") -> Any:
        self._count += 1
        if self._count > _MAX_VALUES:
            raise InvalidArgument(f"it has more than {_MAX_VALUES:,} values outside of tensors")
        return super()._describe(value)

    def _describe_other(self, value: Any, name: str) -> Any:
        kind, numpy = type(value), sys.modules.get("numpy")
        if kind is torch.Tensor:
            return self._tensor(value)
        if kind in (slice, range):
            return [kind.__name__, self._items((value.start, value.stop, value.step))]
        if numpy and isinstance(value, (numpy.ndarray, numpy.generic)):
            if value.dtype.kind == "U":
                return ["numpy text", value.tolist()]
            if value.dtype.kind in "biufc":  # a subclass, or a complex number
                return self._describe(numpy.array(value))
        examples = self._examples.setdefault(_name_of(value), [])
        examples.append(value)
        return ["object", _name_of(value), len(examples) - 1, self._content(value)]

    def _tensor(self, tensor: torch.Tensor) -> Any:
        if tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized:
            raise InvalidArgument("it has a tensor that is not dense")
        if self._indices.setdefault(id(tensor), len(self.tensors)) == len(self.tensors):
            self.tensors.append(tensor)
        return ["tensor", self._indices[id(tensor)]]

    def _items(self, values: Any) -> Any:
        return self._describe(list(values.items() if isinstance(values, dict) else values))

    def _content(self, value: Any) -> Any:
        """Describes the data in an object of another class. Returns None if it is not data."""
        if isinstance(value, Enum):
            return value.name
        if isinstance(value, (torch.nn.Module, torch.nn.Parameter, torch.optim.Optimizer)):
            return None
        is_data = isinstance(value, (torch.Tensor, tuple)) or _base_of(type(value)) is not None
        if not is_data or id(value) in self._open:
            return None
        self._open.add(id(value))
        slots = _slots(type(value))
        fields = {name: getattr(value, name) for name in slots if hasattr(value, name)}
        fields |= getattr(value, "__dict__", {})
        if isinstance(value, torch.Tensor):
            content = [self._tensor(value), self._items({} if is_dtensor(value) else fields)]
        else:
            items = value if isinstance(value, (dict, list, tuple)) else ()
            content = [self._items(items), self._items(fields)]
        self._open.remove(id(value))
        return content

    def _build_other(self, description: Any, name: str) -> Any:
        match description:
            case ["tensor", index]:
                return self._received[index]
            case ["numpy text", text]:
                return sys.modules["numpy"].array(text, dtype=str)[()]
            case ["slice" | "range" as kind, items]:
                return (slice if kind == "slice" else range)(*self._build(items))
        return self._build_object(*description[1:])

    def _build_object(self, name: str, index: int, content: Any) -> Any:
        if name not in self._examples:
            raise InvalidArgument(f"the batch has a {name}, unlike that of this rank")
        example = self._examples[name][min(index, len(self._examples[name]) - 1)]
        kind = type(example)
        if content is None:
            return example
        if isinstance(example, Enum):
            return kind[content]
        items, base = self._build(content[0]), _base_of(kind)
        if is_dtensor(example):
            return kind.from_local(items, example.device_mesh, example.placements)
        if isinstance(example, torch.Tensor):
            built = items.as_subclass(kind)
        elif isinstance(example, tuple):
            built = kind._make(items) if hasattr(kind, "_make") else kind(items)
        elif base is None:
            raise InvalidArgument(f"a {type_name(example)} cannot be received")
        else:
            built = base.__new__(kind)
            for item in items:  # The methods of a subclass may need its attributes.
                base.append(built, item) if base is list else base.__setitem__(built, *item)
            if hasattr(kind, "default_factory"):
                built.default_factory = example.default_factory
        for field, value in self._build(content[1]):
            if field in getattr(example, "__dict__", ()):
                vars(built)[field] = value
            else:
                object.__setattr__(built, field, value)
        return built


def _name_of(value: Any) -> str:
    """Returns what the receiver's object must have in common with this one to take its place."""
    name = f"{type(value).__module__}.{type(value).__qualname__}"
    if not (inspect.isroutine(value) or inspect.isclass(value)):
        return name
    name += f" {getattr(value, '__qualname__', '')}"
    code = getattr(value, "__code__", None)
    return name if code is None else f"{name} of line {code.co_firstlineno}"


def _slots(kind: type) -> list[str]:
    tables = [vars(base) for base in kind.__mro__ if "__slots__" in vars(base)]
    return [name for table in tables for name in table if inspect.ismemberdescriptor(table[name])]


def _base_of(kind: Any) -> Any:
    """Returns the built-in base of a class whose instances are only items and attributes."""
    base: Any = next(base for base in _BASES if issubclass(kind, base))
    if kind is object or kind.__new__ is not base.__new__ or hasattr(kind, "__del__"):
        return None
    try:
        base.__new__(kind)
    except TypeError:  # Python cannot create a built-in function or a compiled pattern, say.
        return None
    return base


def _memory_order(tensor: torch.Tensor) -> list[int]:
    if tensor.is_contiguous():
        return list(range(tensor.dim()))
    return sorted(range(tensor.dim()), key=tensor.stride().__getitem__, reverse=True)
