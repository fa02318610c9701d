# SPDX-License-Identifier: MIT
"""How much a vector counts, and whether it takes part, as a caller says it."""

from __future__ import annotations

from collections.abc import Sequence
from numbers import Real
from typing import Any, TypeAlias

import torch

from byzccl._inputs.arguments import type_name
from byzccl.errors import InvalidArgument

WEIGHT_CAP = 2.0
"""A weight counts as at most this many times the lower median of all."""

Weights: TypeAlias = Sequence[float] | torch.Tensor | None
Participating: TypeAlias = Sequence[bool] | torch.Tensor | None


def _plain(value: Any) -> object:
    """A tensor, an array or a scalar of either as Python's own type."""
    return value.tolist() if hasattr(value, "tolist") else value


def number_of(value: object, name: str) -> float:
    """`value`, which must be a number. Raises InvalidArgument."""
    plain = _plain(value)
    if not isinstance(plain, Real) or isinstance(plain, bool):
        raise InvalidArgument(f"{name} must be a number, got {type_name(value)}")
    try:
        return float(plain)
    except OverflowError:
        raise InvalidArgument(f"{name} must be a number that a float holds") from None


def flag_of(value: object, name: str) -> bool:
    """`value`, which must be True or False. Raises InvalidArgument."""
    plain = _plain(value)
    if not isinstance(plain, bool):
        raise InvalidArgument(f"{name} must be True or False, got {type_name(value)}")
    return plain


def _list_of(values: object, name: str, n: int) -> list[object]:
    plain = _plain(values)
    if not isinstance(plain, Sequence) or isinstance(plain, (str, bytes)):
        raise InvalidArgument(f"{name} must be a list of n, got {type_name(values)}")
    if len(plain) != n:
        raise InvalidArgument(f"{name} must be one for each vector, got {len(plain)} for n = {n}")
    return list(plain)


def of_vectors(
    n: int, weights: Weights, participating: Participating, weight_cap: float
) -> tuple[list[float] | None, list[int] | None, float]:
    """For operators: the weights, and which of the n vectors participate; None: not said.

    Raises InvalidArgument for a wrong type or length.
    """
    some, there = None, None
    if weights is not None:
        some = [number_of(weight, "a weight") for weight in _list_of(weights, "weights", n)]
    if participating is not None:
        flags = enumerate(_list_of(participating, "participating", n))
        there = [i for i, flag in flags if flag_of(flag, "participating")]
    return some, there, number_of(weight_cap, "weight_cap")
