# SPDX-License-Identifier: MIT
"""Describes nested state as JSON, so that a process without that state can build it.

An outline has the containers, the plain values and the layout of each tensor. It comes from other
ranks, so reading one imports nothing and calls only the constructors of torch's pytree.
"""

from __future__ import annotations

import json
import sys
from collections import Counter, namedtuple
from collections.abc import Callable
from typing import Any

import torch

from byzccl._inputs.arguments import DTYPES, dense_of, type_name
from byzccl._torch import pytree
from byzccl.errors import InvalidArgument

_CONSTANTS: dict[str, Any] = {str(kind): kind for kind in (list, dict, set, int, float)} | DTYPES
"""The dtypes, and the factories that a defaultdict may have."""
_CONTEXT = "a key or the type of "

_Node = tuple[Callable[[Any], tuple[Any, Any]], Callable[[Any, Any], Any]]
_MORE_NODES: dict[Any, _Node] = {
    set: (lambda x: (sorted(x, key=repr), None), lambda items, _: set(items)),
    frozenset: (lambda x: (sorted(x, key=repr), None), lambda items, _: frozenset(items)),
    Counter: (
        lambda x: (x.values(), [*x]),
        lambda n, keys: Counter(dict(zip(keys, n, strict=True))),
    ),
    bytes: (lambda x: ((), x.hex()), lambda _, text: bytes.fromhex(text)),
    torch.Size: (lambda x: (x, None), lambda items, _: torch.Size(items)),
}


def _name(kind: Any) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _is_namedtuple(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields")


def _find_namedtuple(name: str) -> Any:
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, part, None)
    return found if _is_namedtuple(found) else None


class Outline:
    """This process's value: its outline as `text`, and its tensors by name."""

    def __init__(self, value: object, name: str, stays: Callable[[object], bool]) -> None:
        """Raises InvalidArgument for anything that no outline can describe, unless it `stays`.

        What stays is taken to be part of the program, such as a function. Each process keeps its
        own.
        """
        self.name, self._stays = name, stays
        self._leaves: dict[str, Any] = {}
        self._nodes = {
            _name(kind): (node.flatten_fn, node.unflatten_fn)
            for kind, node in pytree.SUPPORTED_NODES.items()
        } | {_name(kind): node for kind, node in _MORE_NODES.items()}
        self.text = json.dumps(self._describe(value, name)).encode()

    def build(self, text: bytes, device: torch.device) -> tuple[Any, dict[str, torch.Tensor]]:
        """Returns a value with the outline `text`, and its tensors by name.

        It has this process's tensors where they fit. The others are zeros, on `device` unless the
        outline says that they are on the CPU.
        """
        tensors: dict[str, torch.Tensor] = {}
        return self._build(json.loads(text), self.name, device, tensors), tensors

    def _describe(self, value: Any, name: str) -> Any:
        numpy = sys.modules.get("numpy")
        if value is None or type(value) in (bool, int, float, str):
            return value
        # A tensor that is a key stands for its identity, which no copy has.
        if type(value) in (torch.Tensor, torch.nn.Parameter) and not name.startswith(_CONTEXT):
            tensor = self._leaves[name] = dense_of(value.detach(), name)
            order = range(tensor.dim()) if tensor.is_contiguous() else tensor.dim_order()
            return ["tensor", str(tensor.dtype), tensor.shape, [*order], tensor.is_cpu]
        if numpy and type(value) is numpy.ndarray and value.dtype.kind in "fiubc":
            return ["array", self._describe(torch.from_numpy(value.copy()), name)]
        if numpy and isinstance(value, numpy.generic) and value.dtype.kind in "fiub":
            return ["scalar", value.dtype.name, value.item()]
        if any(value is constant for constant in _CONSTANTS.values()):
            return ["constant", str(value)]
        if _is_namedtuple(value) and _find_namedtuple(_name(value)) is value:
            return ["namedtuple", _name(value)]
        kind = _name(namedtuple if _is_namedtuple(type(value)) else type(value))
        if kind in self._nodes:
            children, context = self._nodes[kind][0](value)
            named = zip(_names(name, context, len(children)), children, strict=True)
            described = [self._describe(child, where) for where, child in named]
            return [kind, self._describe(context, _CONTEXT + name), described]
        if self._stays(value):
            self._leaves[name] = value
            return ["stays"]
        raise InvalidArgument(
            f"{name} cannot be given to a restarted process, because it is a {type_name(value)}. "
            "State must consist of tensors, arrays, numbers, strings and None, in dicts, lists, "
            "tuples or other containers that are registered with torch's pytree"
        )

    def _build(
        self, outline: Any, name: str, device: torch.device, tensors: dict[str, torch.Tensor]
    ) -> Any:
        match outline:
            case ["tensor", dtype, shape, order, is_cpu]:
                tensor, wanted = self._leaves.get(name), (_CONSTANTS[dtype], tuple(shape))
                if not isinstance(tensor, torch.Tensor) or (tensor.dtype, tensor.shape) != wanted:
                    # Fused optimizers need their state to have the strides of its parameter.
                    where = "cpu" if is_cpu else device
                    tensor = torch.empty_permuted(shape, order, dtype=wanted[0], device=where)
                    tensor.zero_()
                tensors[name] = tensor
                return tensor
            case ["array", tensor]:
                return self._build(tensor, name, device, tensors).numpy()
            case ["scalar", dtype, number] if "numpy" in sys.modules:
                return sys.modules["numpy"].dtype(dtype).type(number)
            case ["constant", constant]:
                return _CONSTANTS[constant]
            case ["namedtuple", kind] if found := _find_namedtuple(kind):
                return found
            case ["stays"] if name in self._leaves:
                return self._leaves[name]
            case [kind, context, children] if kind in self._nodes:
                context = self._build(context, _CONTEXT + name, device, tensors)
                named = zip(_names(name, context, len(children)), children, strict=True)
                built = [self._build(child, where, device, tensors) for where, child in named]
                return self._nodes[kind][1](built, context)
            case list():
                raise InvalidArgument(f"this process cannot build {name}, which the others have")
        return outline


def _names(name: str, context: Any, count: int) -> list[str]:
    """Names the children of a container, by key if it has a list of plain keys."""
    is_keys = isinstance(context, list) and len(context) == count
    is_keys = is_keys and all(type(key) in (int, str) for key in context)
    return [f"{name}[{key!r}]" for key in (context if is_keys else range(count))]
