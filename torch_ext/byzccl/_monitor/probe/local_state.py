# SPDX-License-Identifier: MIT
"""Inputs of a pass that are each rank's own, and so can explain a result that differs."""

from __future__ import annotations

import functools
import inspect
from collections import Counter
from collections.abc import Collection, Hashable

from byzccl._base.interrupts import is_interrupt
from byzccl._monitor.probe.tensor_tree import TensorTree
from byzccl._monitor.replicas.checksums import digests


class Constants:
    """Tells a setting, in which a rank should not differ, from state that follows its data."""

    def __init__(self) -> None:
        self._usual: dict[Hashable, Hashable] = {}
        self._variable: set[Hashable] = set()

    def add(self, key: Hashable, values: Collection[Hashable]) -> None:
        """Takes each rank's value in one probe."""
        usual, count = Counter(values).most_common(1)[0]
        if 2 * count <= len(values) or self._usual.setdefault(key, usual) != usual:
            self._variable.add(key)

    def __contains__(self, key: Hashable) -> bool:
        """Returns whether most ranks have had one and the same value in all probes."""
        return key not in self._variable


def closure_checksum(tree: TensorTree, limit: int) -> int | None:
    """Covers the data to which the functions in `tree` refer, which are not sent with it.

    Returns None if they cannot be read, or take more than `limit` bytes.
    """
    checksum, seen = 0, dict[int, object]()
    try:
        while new := {id(f): f for f in tree.objects() if callable(f) and id(f) not in seen}:
            seen |= new
            tree = TensorTree([_bound_data(function) for function in new.values()])
            checksum += digests([tree.to_bytes(limit)])[0]
    except Exception as error:  # A closure may hold anything.
        if is_interrupt(error):
            raise
        return None
    return checksum


def _bound_data(function: object) -> object:
    if isinstance(function, functools.partial):
        return function.func, function.args, function.keywords
    if inspect.isfunction(function):
        cells = [cell.cell_contents for cell in function.__closure__ or ()]
        return cells, function.__defaults__, function.__kwdefaults__
    return getattr(function, "__self__", None)
