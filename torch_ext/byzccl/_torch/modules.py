# SPDX-License-Identifier: MIT
"""The tables in which a torch.nn.Module keeps its tensors, children and hooks."""

from __future__ import annotations

import gc
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from itertools import chain, compress, starmap
from typing import Any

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


def own_buffers(module: torch.nn.Module) -> Iterable[tuple[str, torch.Tensor | None]]:
    """This runs in every pass, and named_buffers() and getattr() are several times slower."""
    return module._buffers.items()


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


def saved_tensors(root: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields the parameters and persistent buffers. Unlike state_dict(), it runs no hook."""
    for path, module in root.named_modules():
        for name, tensor in (*module._parameters.items(), *module._buffers.items()):
            if tensor is not None and name not in module._non_persistent_buffers_set:
                yield f"{path}.{name}".lstrip("."), tensor


def _classes_below(base: type[Any]) -> list[type[Any]]:
    kinds = [base]
    for kind in kinds:
        kinds += type.__subclasses__(kind)
    return kinds


def instances_of(base: type[Any]) -> list[Any]:
    """Searches the process for the objects of a class and of its subclasses.

    Another thread fails if the list of all objects holds a tuple that it is still building.
    These iterators run no Python, so that list is filled and emptied within one call.
    """
    kinds, objects = set(map(id, _classes_below(base))), list[Any]()
    fill = map(objects.extend, starmap(gc.get_objects, [()]))
    found = compress(objects, map(kinds.__contains__, map(id, map(type, objects))))
    return list(chain[Any](fill, found, map(list.clear, [objects])))[1:-1]


def outermost_holders(ids: Set[int]) -> list[torch.nn.Module]:
    """Searches the process for the outermost modules that hold parameters with these ids.

    A parameter does not know its module, and a DDP that the program never calls runs no hook.
    Objects from before a gc.freeze() are not found.
    """
    found, parents = [], dict[int, list[torch.nn.Module]]()
    for module in instances_of(torch.nn.Module):
        tables = vars(module)  # Another thread may still be building it.
        for child in list(tables.get("_modules", {}).values()):
            parents.setdefault(id(child), []).append(module)
        own = *tables.get("_parameters", {}).values(), *tables.get("_module_parameters", ())
        if not ids.isdisjoint(map(id, own)):
            found.append(module)
    seen = set(map(id, found))
    for module in found:
        for parent in parents.get(id(module), ()):
            if id(parent) not in seen:
                seen.add(id(parent))
                found.append(parent)
    return [module for module in found if id(module) not in parents]


def count_modules_of(package: str, model: torch.nn.Module | None) -> int:
    """Counts the modules whose class is, or derives from, one of `package`.

    Without a model it searches the process, but only if the package is loaded. A hook on the
    modules' calls would make Dynamo compile again. Objects from before a gc.freeze() are not found.
    """
    kinds = _classes_below(torch.nn.Module)
    bases = {kind for kind in kinds if str(kind.__module__).partition(".")[0] == package}
    if not bases:
        return 0
    derived = {kind for kind in kinds if not bases.isdisjoint(kind.__mro__)}
    found = modules_of(derived) if model is None else model.modules()
    return sum(type(each) in derived for each in found)


def modules_of(kinds: Set[type]) -> list[torch.nn.Module]:
    """Searches the process for a few classes, several times faster than instances_of()."""
    return [each for each in gc.get_referrers(*kinds) if type(each) in kinds]
