# SPDX-License-Identifier: MIT
"""Describes a nested value in the types of JSON, so that another process can build it.

A description comes from other ranks, so reading one imports nothing and names no code to run.
"""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import torch

from byzccl._base.arguments import DTYPES
from byzccl._torch import pytree

_CONSTANTS: dict[str, Any] = {str(kind): kind for kind in (list, dict, set, int, float)} | DTYPES
"""The dtypes, and the factories that a defaultdict may have."""
CONTEXT = "a key or the type of "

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


def qualified_name(kind: Any) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


class Nested(ABC):
    """Handles containers, plain values and arrays. Subclasses add tensors and other objects."""

    def __init__(self, containers: Iterable[Any]) -> None:
        """`containers` are registered with torch's pytree."""
        nodes = {qualified_name(kind): pytree.SUPPORTED_NODES[kind] for kind in containers}
        self._nodes = {name: (node.flatten_fn, node.unflatten_fn) for name, node in nodes.items()}
        self._nodes |= {qualified_name(kind): node for kind, node in _MORE_NODES.items()}

    def _describe(self, value: Any, name: str = "") -> Any:
        numpy = sys.modules.get("numpy")
        if value is None or type(value) in (bool, int, float, str):
            return value
        if qualified_name(type(value)) in self._nodes:
            return self._describe_container(qualified_name(type(value)), value, name)
        if numpy and type(value) is numpy.ndarray and value.dtype.kind in "fiubc":
            return ["array", self._describe(torch.from_numpy(value.copy()), name)]
        if numpy and isinstance(value, numpy.generic) and value.dtype.kind in "fiub":
            return ["scalar", value.dtype.name, value.item()]
        if any(value is constant for constant in _CONSTANTS.values()):
            return ["constant", str(value)]
        return self._describe_other(value, name)

    def _describe_container(self, kind: str, value: Any, name: str) -> Any:
        children, context = self._nodes[kind][0](value)
        named = zip(_names(name, context, len(children)), children, strict=True)
        described = [self._describe(child, where) for where, child in named]
        return [kind, self._describe(context, CONTEXT + name), described]

    def _build(self, description: Any, name: str = "") -> Any:
        match description:
            case ["array", tensor]:
                return self._build(tensor, name).numpy()
            case ["scalar", dtype, number] if "numpy" in sys.modules:
                return sys.modules["numpy"].dtype(dtype).type(number)
            case ["constant", constant]:
                return _CONSTANTS[constant]
            case [kind, context, children] if kind in self._nodes:
                context = self._build(context, CONTEXT + name)
                named = zip(_names(name, context, len(children)), children, strict=True)
                built = [self._build(child, where) for where, child in named]
                return self._nodes[kind][1](built, context)
            case list():
                return self._build_other(description, name)
        return description

    @abstractmethod
    def _describe_other(self, value: Any, name: str) -> Any: ...

    @abstractmethod
    def _build_other(self, description: Any, name: str) -> Any: ...


def _names(name: str, context: Any, count: int) -> list[str]:
    """Names the children of a container, by key if it has a list of plain keys."""
    is_keys = isinstance(context, list) and len(context) == count
    is_keys = is_keys and all(type(key) in (int, str) for key in context)
    return [f"{name}[{key!r}]" for key in (context if is_keys else range(count))]
