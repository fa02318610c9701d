# SPDX-License-Identifier: MIT
"""The tables in which a torch.nn.Module keeps its tensors, children and hooks."""

from __future__ import annotations

import gc
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping

import torch

BUFFERS = "_buffers"
MEMBERS = ("_parameters", BUFFERS, "_modules")
HOOKS = frozenset(name for name in vars(torch.nn.Module()) if "hook" in name)
COMPILED = "_orig_mod"
"""The attribute in which the result of torch.compile holds its module."""


def trainable_ids(roots: Iterable[torch.nn.Module]) -> set[int]:
    """Returns the ids of all trainable parameters.

    This runs in every step, and Module.parameters() is several times slower.
    """
    found = set()
    modules = list(roots)
    seen = set(map(id, modules))
    for module in modules:
        for parameter in module._parameters.values():
            if parameter is not None and parameter.requires_grad:
                found.add(id(parameter))
        for child in module._modules.values():
            if child is not None and id(child) not in seen:
                seen.add(id(child))
                modules.append(child)
    return found


def replace_buffers(root: torch.nn.Module, buffers: Mapping[str, torch.Tensor]) -> None:
    if not buffers:
        return
    shared = {id(own): buffers[name] for name, own in root.named_buffers() if name in buffers}
    for path, module in root.named_modules():
        for name, own in module._buffers.items():
            given = buffers.get(f"{path}.{name}".lstrip("."), shared.get(id(own)))
            if given is not None:
                module._buffers[name] = given


def forward_pre_hooks(module: torch.nn.Module) -> Iterable[object]:
    return module._forward_pre_hooks.values()


def remove_forward_hooks(module: torch.nn.Module, is_removed: Callable[[object], bool]) -> None:
    """Builds new tables, because a shallow copy shares the old ones with its original."""
    for name in ("_forward_pre_hooks", "_forward_hooks"):
        hooks = getattr(module, name).items()
        setattr(module, name, OrderedDict(item for item in hooks if not is_removed(item[1])))


def count_modules_of(package: str, model: torch.nn.Module | None) -> int:
    """Counts the modules whose class is, or derives from, one of `package`.

    Without a model it searches the process, but only if the package is loaded. A hook on the
    modules' calls would make Dynamo compile again. Objects from before a gc.freeze() are not found.
    """
    kinds = [torch.nn.Module]
    for kind in kinds:
        kinds += type.__subclasses__(kind)
    bases = {kind for kind in kinds if str(kind.__module__).partition(".")[0] == package}
    if not bases:
        return 0
    derived = {kind for kind in kinds if not bases.isdisjoint(kind.__mro__)}
    found = gc.get_referrers(*derived) if model is None else model.modules()
    return sum(type(each) in derived for each in found)
