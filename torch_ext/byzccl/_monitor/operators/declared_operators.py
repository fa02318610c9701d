# SPDX-License-Identifier: MIT
"""byzccl.declare_pure(), by which a user lets verification run a custom operator again."""

from __future__ import annotations

import re
from collections.abc import Collection

import torch

from byzccl import _C
from byzccl._base.arguments import text_of
from byzccl._torch.compiler import use_dispatcher
from byzccl._torch.custom_operators import outputs_of
from byzccl.errors import InvalidArgument


def declare_pure(name: str, *, exempt: Collection[int | str] = ()) -> None:
    """Lets verification run the custom operator `name`, such as "mylib::fused_mlp", again.

    The operator must depend only on its arguments, change only those that its schema declares, and
    neither communicate nor draw random numbers. Its results and the arguments that it writes are
    compared, and may vary by rounding. A later declaration replaces an earlier one.

    Raises InvalidArgument unless torch knows an operator of that name, which has everything that
    `exempt` lists and something else to compare.

    Args:
        exempt: what is not compared, because the operator leaves it unwritten or uses it as scratch
            memory. A number is the position of a result, from 0. A string names a written argument.
    """
    parts = re.fullmatch(r"(\w+)::(\w+)", text_of(name, "name"))
    if parts is None or not hasattr(getattr(torch.ops, parts[1]), parts[2]):
        raise InvalidArgument(f'name must be a registered operator, as "mylib::op", got {name!r}')
    is_list = isinstance(exempt, Collection) and not isinstance(exempt, (str, bytes))
    if not is_list or any(type(each) not in (int, str) for each in exempt):
        raise InvalidArgument(f"exempt must be a list of positions and names, got {exempt!r}")
    packet = getattr(getattr(torch.ops, parts[1]), parts[2])
    if exempt and not set(exempt) < set(outputs := outputs_of(packet)):
        raise InvalidArgument(
            f"exempt must list some but not all of {outputs}, the results and written arguments "
            f"of {name}, got {list(exempt)}"
        )
    use_dispatcher(packet)
    results = [each for each in exempt if isinstance(each, int)]
    _C.declare_pure(name, results, [each for each in exempt if isinstance(each, str)])
