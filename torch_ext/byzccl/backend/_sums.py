# SPDX-License-Identifier: MIT
"""Distinguishes gradients from other sums for the backend "byzccl", and warns if it cannot."""

from __future__ import annotations

from collections.abc import Mapping
from types import FrameType
from typing import Any

import torch

from byzccl._messages import say
from byzccl._torch import sum_callers
from byzccl._training import coverage
from byzccl._training.zero_padding import clear_padding
from byzccl.errors import InvalidArgument

_REASONS = {
    "collectives": "sum-not-selected",
    "min_numel": "sum-too-small",
    "sparse": "sum-is-sparse",
}
"""The code of the warning for each reason."""

_warned: set[tuple[sum_callers.Site | None, str]] = set()


@torch.compiler.disable  # type: ignore[untyped-decorator]
def review(caller: FrameType | None, reason: str, assume_gradients: bool) -> bool:
    """Returns whether a sum may get the rule. The backend calls this for each floating-point sum.

    Args:
        caller: the innermost Python frame of the calling thread, if it has one.
        reason: a key of _REASONS if the sum is plain in any case, and otherwise empty.
        assume_gradients: as in byzccl.Options.
    """
    if not reason and sum_callers.is_ddp_reducer(caller):
        coverage.guard_by_backend()
        return True
    stack = sum_callers.read_stack(caller)
    if stack.is_exact():
        return False
    is_gradient = stack.zero_3 is not None or sum_callers.is_gradient(caller, stack)
    if reason:
        if is_gradient or reason == "sparse":
            _warn_once(stack, _REASONS[reason])
        return False
    if not (is_gradient or assume_gradients):
        if stack.is_partial():
            _warn_once(stack, "partial-sum-unguarded")
            return False
        _warn_once(stack, "sum-of-unknown-kind")
    if stack.zero_3 is not None:
        _clear_zero_3_padding(stack.zero_3.f_locals)
    coverage.guard_by_backend()
    return True


def _clear_zero_3_padding(variables: Mapping[str, Any]) -> None:
    """Only the variables of DeepSpeed's function tell where the padding lies."""
    try:
        buffer, n = variables["tensor_partition_flat_buffer"], variables["world_sz"]
        counts = [tensor.numel() for tensor in variables["tensors"]]
    except KeyError:
        raise InvalidArgument(
            "ZeRO-3 pads gradients with uninitialized memory, which byzccl cannot find in this "
            'version of DeepSpeed: set "reduce_scatter" to false in "zero_optimization"'
        ) from None
    clear_padding(buffer, counts, n)


def _warn_once(stack: sum_callers.Stack, code: str) -> None:
    """Logs, because a warning that is turned into an error would fail a collective on one rank."""
    site = stack.site
    if (site, code) not in _warned:
        _warned.add((site, code))
        where = "a thread without Python code" if site is None else f"{site[0]}:{site[1]}"
        say(code, where=where)
