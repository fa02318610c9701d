# SPDX-License-Identifier: MIT
"""A rule of the program's own: a function from the distances between the vectors to weights."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import torch

from byzccl import _C
from byzccl._base.arguments import text_of, type_name
from byzccl.errors import InvalidArgument

RuleFunction = Callable[[torch.Tensor, int], Any]
F = TypeVar("F", bound=RuleFunction)

functions: dict[str, RuleFunction] = {}
"""What register_rule() has registered, by the names as the text of a rule spells them."""


def register_rule(name: str) -> Callable[[F], F]:
    """Returns a decorator that makes `name(f=1)` the text of a rule, for n >= 2 f + 1.

        @byzccl.register_rule("central")
        def central(distances, f):
            return distances.sum(1) <= distances.sum(1).median()

    The function gets f and the squared distances, as a float64 tensor [n, n] on the CPU. Broken
    vectors, such as those that are not finite, are left out before, and each lowers n and f by one.
    It returns n weights as a tensor, an array or a list. None may be negative, and one at least
    must be positive. The result of the rule is the weighted mean.

    Every rank must register the rule, and the weights must depend only on the arguments. Any thread
    may call the function, and it must not make a collective call. If it raises, returns invalid
    weights or returns different ones on two ranks, the call that uses the rule raises
    InvalidArgument or MismatchError on all ranks. On a GPU, each call waits for the host, so it
    cannot be planned, fused or captured.

    Registering a name again replaces its function. Raises InvalidArgument if the name is the
    library's own, or is not a letter followed by letters, digits, underscores and hyphens.
    """
    if callable(name):
        raise InvalidArgument('register_rule needs the name of the rule: @register_rule("name")')
    text = text_of(name, "name")

    def register(function: F) -> F:
        if not callable(function):
            raise InvalidArgument(f"the rule {text} needs a function, got {type_name(function)}")
        _C.register_rule(text, partial(_weights_of, function))
        functions[_C.Rule(f"{text}(f=0)").terms[0][0]] = function
        return function

    return register


def _weights_of(function: RuleFunction, distances: torch.Tensor, f: int) -> list[float]:
    """Only the text of an exception reaches the caller, so it says where the function raised it."""
    try:
        found = function(distances, f)
    except Exception as error:
        frames = traceback.extract_tb(error.__traceback__)[1:2]
        where = "".join(f" in {Path(frame.filename).name}, line {frame.lineno}" for frame in frames)
        raise RuntimeError(f"{type(error).__name__}{where}: {error!s:.500}") from None
    weights = found.tolist() if hasattr(found, "tolist") else found
    try:
        if isinstance(weights, list | tuple):
            return list(map(float, weights))
    except (TypeError, ValueError):
        pass
    got = f"{found.dtype} {list(found.shape)}" if hasattr(found, "shape") else type_name(found)
    raise TypeError(f"TypeError: the weights must be {len(distances)} real numbers, got {got}")
