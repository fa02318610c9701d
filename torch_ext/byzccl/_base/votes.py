# SPDX-License-Identifier: MIT
"""Validates the arguments `weights`, `participating` and `weight_cap`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any, TypeAlias

import torch

from byzccl._base.arguments import shortened, type_name
from byzccl.errors import InvalidArgument

WEIGHT_CAP = 2.0
"""By default each weight is capped at this many times the lower median of all weights."""

NO_CAP = 1e100
"""This stands for `weight_cap=None`. No real weight reaches it, and sums of it stay finite."""

Weights: TypeAlias = Sequence[float] | Mapping[Any, float] | torch.Tensor | None
Participating: TypeAlias = Sequence[bool] | Mapping[Any, bool] | torch.Tensor | None
Counted: TypeAlias = tuple[list[float] | None, list[int] | None, float]


def _plain(value: Any) -> object:
    """Converts a tensor, an array or one of their scalars to a plain Python value."""
    return value.tolist() if hasattr(value, "tolist") else value


def number_of(value: object, name: str) -> float:
    """Returns `value` as a float. Raises InvalidArgument if it is not a number."""
    plain = _plain(value)
    if not isinstance(plain, Real) or isinstance(plain, bool):
        raise InvalidArgument(f"{name} must be a number, got {type_name(value)}")
    try:
        return float(plain)
    except OverflowError:
        raise InvalidArgument(f"{name} must be a number that a float holds") from None


def flag_of(value: object, name: str) -> bool:
    """Returns `value` as a bool. Raises InvalidArgument unless it is True or False."""
    plain = _plain(value)
    if not isinstance(plain, bool):
        raise InvalidArgument(f"{name} must be True or False, got {type_name(value)}")
    return plain


def _list_of(values: object, name: str, n: int, clients: Sequence[Any] | None) -> list[object]:
    if clients is not None and isinstance(values, Mapping):
        for client in clients:
            if client not in values:
                raise InvalidArgument(f"{name} has no entry for {shortened(repr(client))}")
        return [values[client] for client in clients]
    plain = _plain(values)
    if not isinstance(plain, Sequence) or isinstance(plain, (str, bytes)):
        raise InvalidArgument(f"{name} must be a list of n, got {type_name(values)}")
    if len(plain) != n:
        raise InvalidArgument(f"{name} must be one for each vector, got {len(plain)} for n = {n}")
    return list(plain)


def of_vectors(
    n: int,
    weights: Weights,
    participating: Participating,
    weight_cap: float | None,
    clients: Sequence[Any] | None = None,
) -> Counted:
    """Returns the weights, the indices of the participating vectors and the cap, for operators.

    A list that is None stays None. If the vectors have the names `clients`, a list may be given as
    a dict by name. Raises InvalidArgument for a wrong type or length.
    """
    some, there = None, None
    if weights is not None:
        some = [number_of(one, "a weight") for one in _list_of(weights, "weights", n, clients)]
    if participating is not None:
        flags = enumerate(_list_of(participating, "participating", n, clients))
        there = [i for i, flag in flags if flag_of(flag, "participating")]
    return some, there, NO_CAP if weight_cap is None else number_of(weight_cap, "weight_cap")
