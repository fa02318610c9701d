# SPDX-License-Identifier: MIT
"""The keywords by which a program declares parameters that may differ, or that must match."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import torch
from torch.distributed import ProcessGroup

from byzccl._base.arguments import type_name
from byzccl.errors import InvalidArgument

Declaration: TypeAlias = str | torch.Tensor | torch.nn.Module
"""A parameter's name, in which `*` stands for any text, a parameter, or a module."""
MayDiffer: TypeAlias = Declaration | Sequence[Declaration] | None
MustMatch: TypeAlias = MayDiffer | Mapping[ProcessGroup, MayDiffer]
Replicated: TypeAlias = tuple[tuple[ProcessGroup | None, tuple[Declaration, ...]], ...]
"""The parameters that are equal within each group. None stands for all ranks."""


def declarations_of(value: object, keyword: str = "may_differ") -> tuple[Declaration, ...]:
    """Raises InvalidArgument, also for an iterator, which an adapter may have to read twice."""
    if value is None:
        return ()
    found: tuple[Any, ...] = tuple(
        value if isinstance(value, (list, tuple, set, frozenset)) else [value]
    )
    for each in found:
        if not isinstance(each, Declaration):
            raise InvalidArgument(
                f"{keyword} must be a name, a parameter, a module or a list of those, got "
                + type_name(each)
            )
    return found


def replicated_of(value: object) -> Replicated:
    """Reads `must_match`. Raises InvalidArgument."""
    by_group = value if isinstance(value, Mapping) else {None: value}
    for group in by_group:
        if group is not None and not isinstance(group, ProcessGroup):
            raise InvalidArgument(
                f"must_match needs process groups as keys, got {type_name(group)}"
            )
    return tuple((group, declarations_of(each, "must_match")) for group, each in by_group.items())


def matches(declaration: Declaration, parameters: Mapping[str, torch.Tensor]) -> set[str]:
    """Returns the names of the declared parameters. A module's name covers its parameters."""
    if isinstance(declaration, str):
        pattern = re.compile(re.escape(declaration).replace(r"\*", ".*") + r"(\..*)?")
        # DDP puts a prefix before the names of its module.
        return {x for x in parameters if pattern.fullmatch(x) or pattern.fullmatch(f"module.{x}")}
    own = declaration.parameters() if isinstance(declaration, torch.nn.Module) else [declaration]
    ids = set(map(id, own))
    return {name for name, each in parameters.items() if id(each) in ids}
