# SPDX-License-Identifier: MIT
"""Distinguishes gradients from other sums for the backend "byzccl"."""

from __future__ import annotations

from collections.abc import Mapping
from types import FrameType
from typing import Any

import torch

from byzccl._collectives.zero_padding import clear_padding
from byzccl._messages import say
from byzccl._monitor import coverage
from byzccl._torch import sum_callers
from byzccl.errors import InvalidArgument

_REASONS = {"collectives": "sum-not-selected", "sparse": "sum-is-sparse"}
"""The code of the warning for each reason."""

_warned: set[tuple[sum_callers.Site | None, str]] = set()


@torch.compiler.disable  # type: ignore[untyped-decorator]
def review(
    caller: FrameType | None, reason: str, assume_gradients: bool | None, is_default_group: bool
) -> bool:
    """Returns whether a sum gets the rule. The backend calls this for each floating-point sum.

    Raises InvalidArgument for a sum on the default group whose meaning is unknown.

    Args:
        caller: the innermost Python frame of the calling thread, if it has one.
        reason: a key of _REASONS if the sum is plain in any case, "min_numel" if it is small, and
            otherwise empty.
        assume_gradients: as in byzccl.Options.
    """
    if reason not in _REASONS and sum_callers.is_ddp_reducer(caller):
        coverage.guard_by_backend()
        return True
    stack = sum_callers.read_stack(caller)
    if stack.is_exact():
        return False
    is_gradient = stack.zero_3 is not None or sum_callers.is_gradient(caller, stack)
    if reason in _REASONS:
        if is_gradient or reason == "sparse":
            _warn_once(stack, _REASONS[reason])
        return False
    if not is_gradient:
        if reason or assume_gradients is False:
            return False
        if assume_gradients is None and not _guess(stack, is_default_group):
            return False
    if stack.zero_3 is not None:
        _clear_zero_3_padding(stack.zero_3.f_locals)
    coverage.guard_by_backend()
    return True


def _guess(stack: sum_callers.Stack, is_default_group: bool) -> bool:
    """A further group gets a rule for its gradients, but the default one carries every sum."""
    if is_default_group:
        raise InvalidArgument(
            f"{_place(stack)}: byzccl cannot tell whether this sum on the default group is a "
            "gradient, and a rule would falsify any other sum. Give init_process_group "
            "pg_options=byzccl.Options(assume_gradients=False) to keep such sums exact, or "
            "assume_gradients=True to apply the rule to them. The gradients of DDP and FSDP get "
            "the rule either way"
        )
    _warn_once(stack, "partial-sum-unguarded" if stack.is_partial() else "sum-of-unknown-kind")
    return not stack.is_partial()


def _place(stack: sum_callers.Stack) -> str:
    site = stack.site
    return "a thread without Python code" if site is None else f"{site[0]}:{site[1]}"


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
    if (stack.site, code) not in _warned:
        _warned.add((stack.site, code))
        say(code, where=_place(stack))
