# SPDX-License-Identifier: MIT
"""The keyword by which a program declares the parameters that may differ between replicas."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TypeAlias

import torch

from byzccl._inputs.arguments import type_name
from byzccl.errors import InvalidArgument

Declaration: TypeAlias = str | torch.Tensor | torch.nn.Module
"""A parameter's name, in which `*` stands for any text, a parameter, or a module."""
MayDiffer: TypeAlias = Declaration | Sequence[Declaration] | None


def declarations_of(value: object) -> tuple[Declaration, ...]:
    """Raises InvalidArgument, also for an iterator, which an adapter may have to read twice."""
    if value is None:
        return ()
    found = tuple(value if isinstance(value, (list, tuple, set, frozenset)) else [value])
    for each in found:
        if not isinstance(each, Declaration):
            raise InvalidArgument(
                "may_differ must be a name, a parameter, a module or a list of those, got "
                + type_name(each)
            )
    return found


def matches(declaration: Declaration, parameters: Mapping[str, torch.Tensor]) -> set[str]:
    """Returns the names of the declared parameters. A module's name covers its parameters."""
    if isinstance(declaration, str):
        pattern = re.compile(re.escape(declaration).replace(r"\*", ".*") + r"(\..*)?")
        # DDP puts a prefix before the names of its module.
        return {x for x in parameters if pattern.fullmatch(x) or pattern.fullmatch(f"module.{x}")}
    own = declaration.parameters() if isinstance(declaration, torch.nn.Module) else [declaration]
    ids = set(map(id, own))
    return {name for name, each in parameters.items() if id(each) in ids}
