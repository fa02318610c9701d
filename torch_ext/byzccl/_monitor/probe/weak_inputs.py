# SPDX-License-Identifier: MIT
"""Refers to the inputs of a forward pass without keeping them alive."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

_PLAIN = {type(None), bool, int, float, str, slice, range, torch.Size, torch.dtype, torch.device}
_MAX_VALUES = 1000
"""Every step pays for the walk through its inputs."""


class WeakInputs:
    """It copies built-in containers and plain values, and refers weakly to everything else."""

    def __init__(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self._count = 0
        try:
            self._inputs = self._map(weakref.ref, (args, kwargs))
        except (TypeError, OverflowError):  # Some classes allow no weak reference.
            self._inputs = None

    def get(self) -> tuple[Sequence[Any], Mapping[str, Any]] | None:
        """Returns the arguments and the keywords, if the program still has all of them."""
        self._count = 0
        try:
            return self._map(_referent, self._inputs)  # type: ignore[no-any-return]
        except ReferenceError:
            return None

    def _map(self, convert: Callable[[Any], Any], value: Any) -> Any:
        self._count += 1
        if self._count > _MAX_VALUES:
            raise OverflowError
        kind = type(value)
        if kind in _PLAIN:
            return value
        if kind is dict:
            return {key: self._map(convert, item) for key, item in value.items()}
        if kind in (list, tuple):
            return kind([self._map(convert, item) for item in value])
        if isinstance(value, tuple) and hasattr(kind, "_make"):
            return kind._make([self._map(convert, item) for item in value])
        return convert(value)


def _referent(reference: weakref.ref[Any]) -> object:
    if (value := reference()) is None:
        raise ReferenceError
    return value
