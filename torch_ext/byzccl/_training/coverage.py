# SPDX-License-Identifier: MIT
"""Finds trainable parameters whose gradients no rule guards, including those that appear later."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterable

import torch
from torch.utils.weak import WeakIdKeyDictionary

_logger = logging.getLogger("byzccl")

# These are shared by all calls of robustify, because each may guard one part of a model. They do
# not refer to tensors: a weak reference would make torch.utils.swap_tensors fail.
_ids = WeakIdKeyDictionary()
"""The ids of the parameters of each guarded Reducer, which keeps them alive."""
_names = WeakIdKeyDictionary()
"""The names of the guarded parameters of each module under FSDP, which swaps the tensors."""


def guard(reducer: object, parameters: Iterable[torch.Tensor]) -> None:
    """Records that a rule guards the gradients of these tensors, for as long as `reducer` lives."""
    _ids[reducer] = set(map(id, parameters))


def guard_by_name(module: torch.nn.Module, name: str) -> None:
    """Records that a rule guards the gradient of whichever parameter has this name."""
    _names.setdefault(module, set()).add(name)


def _trainable(roots: Iterable[torch.nn.Module]) -> set[int]:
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


class Coverage:
    """Logs one warning for the unguarded parameters of some modules, and another if more appear."""

    def __init__(self, roots: Iterable[torch.nn.Module]) -> None:
        self._roots = [weakref.ref(root) for root in roots]
        self._checked: set[int] = set()
        self._named: set[tuple[int, str]] = set()

    def check(self) -> None:
        roots = [root for reference in self._roots if (root := reference()) is not None]
        trainable = _trainable(roots)
        new = trainable - self._checked
        names = self._unguarded(roots, new.difference(*_ids.values())) if new else []
        self._checked = trainable
        if names:
            more = f" and {len(names) - 3} more" if len(names) > 3 else ""
            _logger.warning(
                "no rule guards the gradients of %s%s. Call robustify on every DDP or fully_shard "
                "part of the model, after the last fully_shard. DDP reduces only the parameters "
                "that were trainable when it was built. Freeze parameters that you do not train",
                ", ".join(names[:3]),
                more,
            )

    def _unguarded(self, roots: list[torch.nn.Module], ids: set[int]) -> list[str]:
        """Returns the names of the unguarded parameters in `ids` that no warning has named."""
        names = []
        for path, module in (pair for root in roots for pair in root.named_modules()):
            for name, parameter in module._parameters.items():
                place = (id(module), name)
                is_guarded = name in _names.get(module, ())
                if id(parameter) in ids and not is_guarded and place not in self._named:
                    self._named.add(place)
                    names.append(f"{path}.{name}".lstrip("."))
        return names
