# SPDX-License-Identifier: MIT
"""The outline of nested state: its containers, its plain values and the layout of each tensor."""

from __future__ import annotations

import json
import sys
from collections import namedtuple
from collections.abc import Callable
from typing import Any

import torch

from byzccl._base.arguments import DTYPES, dense_of, type_name
from byzccl._base.nested import CONTEXT, Nested, qualified_name
from byzccl._torch import pytree
from byzccl.errors import InvalidArgument


def _is_namedtuple(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields")


def _find_namedtuple(name: str) -> Any:
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, part, None)
    return found if _is_namedtuple(found) else None


class Outline(Nested):
    """This process's value: its outline as `text`, and its tensors by name."""

    def __init__(self, value: object, name: str, stays: Callable[[object], bool]) -> None:
        """Raises InvalidArgument for anything that no outline can describe, unless it `stays`.

        What stays is taken to be part of the program, such as a function. Each process keeps its
        own.
        """
        super().__init__(pytree.SUPPORTED_NODES)
        self.name, self._stays = name, stays
        self._leaves: dict[str, Any] = {}
        self.text = json.dumps(self._describe(value, name)).encode()

    def build(self, text: bytes, device: torch.device) -> tuple[Any, dict[str, torch.Tensor]]:
        """Returns a value with the outline `text`, and its tensors by name.

        It has this process's tensors where they fit. The others are zeros, on `device` unless the
        outline says that they are on the CPU.
        """
        self._device, self._built = device, dict[str, torch.Tensor]()
        return self._build(json.loads(text), self.name), self._built

    def _describe_other(self, value: Any, name: str) -> Any:
        # A tensor that is a key stands for its identity, which no copy has.
        if type(value) in (torch.Tensor, torch.nn.Parameter) and not name.startswith(CONTEXT):
            tensor = self._leaves[name] = dense_of(value.detach(), name)
            order = range(tensor.dim()) if tensor.is_contiguous() else tensor.dim_order()
            return ["tensor", str(tensor.dtype), tensor.shape, [*order], tensor.is_cpu]
        if _is_namedtuple(value) and _find_namedtuple(qualified_name(value)) is value:
            return ["namedtuple", qualified_name(value)]
        if _is_namedtuple(type(value)):
            return self._describe_container(qualified_name(namedtuple), value, name)
        if self._stays(value):
            self._leaves[name] = value
            return ["stays"]
        raise InvalidArgument(
            f"{name} cannot be given to a restarted process, because it is a {type_name(value)}. "
            "State must consist of tensors, arrays, numbers, strings and None, in dicts, lists, "
            "tuples or other containers that are registered with torch's pytree"
        )

    def _build_other(self, description: Any, name: str) -> Any:
        match description:
            case ["tensor", dtype, shape, order, is_cpu]:
                tensor, wanted = self._leaves.get(name), (DTYPES[dtype], tuple(shape))
                if not isinstance(tensor, torch.Tensor) or (tensor.dtype, tensor.shape) != wanted:
                    # Fused optimizers need their state to have the strides of its parameter.
                    where = "cpu" if is_cpu else self._device
                    tensor = torch.empty_permuted(shape, order, dtype=wanted[0], device=where)
                    tensor.zero_()
                self._built[name] = tensor
                return tensor
            case ["namedtuple", kind] if found := _find_namedtuple(kind):
                return found
            case ["stays"] if name in self._leaves:
                return self._leaves[name]
        raise InvalidArgument(f"this process cannot build {name}, which the others have")
