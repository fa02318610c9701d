# SPDX-License-Identifier: MIT
"""Finds the copies of a model, such as a moving average, which a checkpoint may hold too.

A copy is often older than the monitor, so no hook can have seen it. Only the collector knows it.
"""

from __future__ import annotations

import weakref

import torch

from byzccl._base.interrupts import tolerating_errors
from byzccl._monitor.replicas.checksums import values_of
from byzccl._torch.modules import modules_of
from byzccl._torch.tensors import without_torch_function

_LARGEST_WEIGHT = 2.0**40
"""As in torch_ext/csrc/replicas/finite_values.cpp."""


def _unwrapped(module: torch.nn.Module) -> torch.nn.Module:
    while len(children := list(module.children())) == 1 and not [*module.parameters(False)]:
        module = children[0]
    return module


def _layout(module: torch.nn.Module) -> list[tuple[str, torch.Size]]:
    with tolerating_errors(), without_torch_function():  # Another thread may be building it.
        return [(name, each.shape) for name, each in module.named_parameters()]
    return []


def _is_ruined(module: torch.nn.Module) -> bool:
    """A module that cannot be read is not known to be ruined."""
    with tolerating_errors():
        values = (values_of(each) for each in module.parameters())
        return not all(each is None or (each.abs() <= _LARGEST_WEIGHT).all() for each in values)
    return False


class ModelCopies:
    """A copy has the model's class, and parameters with the same names and shapes."""

    def __init__(self) -> None:
        self._found = weakref.WeakValueDictionary[int, torch.nn.Module]()
        self._of_earlier_jobs = weakref.WeakValueDictionary[int, torch.nn.Module]()
        """These were ruined before the first look, as by a trial that has diverged."""
        self._looks = 0

    def all(self) -> list[torch.nn.Module]:
        return list(self._found.values())

    def look(self, roots: list[torch.nn.Module], is_due: bool) -> None:
        """It reads all objects of the process, so otherwise only in the 1st, 2nd, 4th, ... call."""
        self._looks += bool(roots)
        for model in map(_unwrapped, roots if is_due or self._looks.bit_count() == 1 else ()):
            # FSDP2 gives each module a subclass of its own.
            kind = next(x for x in type(model).__mro__ if not x.__name__.startswith("FSDP"))
            layout = _layout(model)
            for each in modules_of({kind, *kind.__subclasses__()}) if layout else ():
                if each is model or id(each) in self._of_earlier_jobs or _layout(each) != layout:
                    continue
                # If the model has such values too, the copy may have got them from it.
                is_earlier = self._looks == 1 and _is_ruined(each) and not _is_ruined(model)
                (self._of_earlier_jobs if is_earlier else self._found)[id(each)] = each
