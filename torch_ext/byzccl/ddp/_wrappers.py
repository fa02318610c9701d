# SPDX-License-Identifier: MIT
"""Finds the DistributedDataParallel inside the wrappers of compilers and trainers."""

from __future__ import annotations

import contextlib

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl._torch.ddp import ddp_behind
from byzccl._torch.modules import COMPILED
from byzccl._training.refusals import unsupported
from byzccl.errors import InvalidArgument

# The attributes in which trainers, strategies and engines keep the module that they train.
_PLACES = ("model_wrapped", "model", "module", "_forward_module", COMPILED)

_Found = dict[str, DistributedDataParallel]


def _part(holder: object, place: str) -> object:
    with contextlib.suppress(Exception):  # a property of an object that is not set up yet
        return getattr(holder, place, None)
    return None


def _in_module(module: torch.nn.Module) -> _Found:
    """Returns the outermost DDPs in `module`, by name."""
    found: _Found = {}
    for name, part in module.named_modules():
        inside = any(outer == "" or name.startswith(f"{outer}.") for outer in found)
        ddp = None if inside else ddp_behind(part)
        if ddp is not None:
            found[name] = ddp
    return found


def _in_object(holder: object) -> _Found:
    """Returns the DDPs in `holder`, by attribute path. One with several paths is listed once."""
    found: _Found = {}
    for place in _PLACES:
        part = _part(holder, place)
        if isinstance(part, torch.nn.Module):
            for name, ddp in _in_module(part).items():
                if all(ddp is not other for other in found.values()):
                    found[f"{place}.{name}".rstrip(".")] = ddp
    return found


def modules_of(model: object) -> list[torch.nn.Module]:
    """Returns [`model`] if it is a module, or else the modules in its trainer attributes."""
    if isinstance(model, torch.nn.Module):
        return [model]
    holders = (model, _part(model, "strategy"))
    parts = [_part(holder, place) for holder in holders for place in _PLACES]
    return [part for part in parts if isinstance(part, torch.nn.Module)]


def ddp_of(model: object) -> DistributedDataParallel:
    """Returns `model` if it is a DistributedDataParallel, or else the single one that it holds.

    `model` may be a module that wraps a DDP, as from torch.compile or Fabric, a module under
    torch's replicate(), or a trainer that keeps such a module in one of the usual attributes.
    Raises InvalidArgument if it holds no DDP or several.
    """
    if isinstance(model, torch.nn.Module):
        found = _in_module(model)
    else:
        found = _in_object(model) or _in_object(_part(model, "strategy"))  # as in a Trainer
    if len(found) == 1:
        return next(iter(found.values()))
    kind = f"{type(model).__module__}.{type(model).__qualname__}"
    if not found:
        raise unsupported(
            f"robustify needs a DistributedDataParallel or what holds one, got a {kind} without: "
            "give it DistributedDataParallel(module), or what a trainer made of the module, once "
            "it has (of Accelerate what prepare() returned)",
            has_backend=True,
        )
    raise InvalidArgument(
        f"robustify takes one DistributedDataParallel at a time, got a {kind} with {len(found)}: "
        f"give it each of {', '.join(found)}"
    )
