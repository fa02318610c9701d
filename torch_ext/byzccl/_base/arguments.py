# SPDX-License-Identifier: MIT
"""Rejects arguments of the wrong type before torch or the core sees them.

The errors of torch and the bindings print the arguments' values, which may be a whole model.
"""

from __future__ import annotations

import operator
import warnings

import torch
import torch.distributed as dist

from byzccl.errors import InvalidArgument

DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}
"""Every dtype by its text, so that a message can name one."""

_MAX_LETTERS = 80


def type_name(value: object) -> str:
    """Returns the name of `value`'s type for a message, such as "numpy.ndarray"."""
    if value is None:
        return "None"
    kind = type(value)
    name = kind.__qualname__
    if kind.__module__ not in ("builtins", "torch"):
        name = f"{kind.__module__}.{name}"
    if kind.__module__ == "torch":
        name = f"torch.{name}"
    return shortened(name)


def shortened(text: str) -> str:
    """Returns `text`, truncated if it is long."""
    return text if len(text) <= _MAX_LETTERS else f"{text[:_MAX_LETTERS]}..."


def tensor_of(value: object, name: str) -> torch.Tensor:
    """Returns `value` if it is a tensor, and raises InvalidArgument otherwise."""
    if not isinstance(value, torch.Tensor):
        raise InvalidArgument(f"{name} must be a torch.Tensor, got {type_name(value)}")
    return value


def dense_of(tensor: torch.Tensor, name: str) -> torch.Tensor:
    """Returns `tensor` if it is dense, and raises InvalidArgument otherwise.

    The error message from torch's dispatcher would have 5,000 characters.
    """
    if tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized:
        kind = "nested" if tensor.is_nested else "quantized" if tensor.is_quantized else None
        raise InvalidArgument(f"{name} must be dense, got {kind or tensor.layout}")
    return tensor


def to_local(tensor: torch.Tensor) -> torch.Tensor:
    """Returns this rank's shard of a DTensor, and any other tensor unchanged."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def text_of(value: object, name: str) -> str:
    """Returns `value` if it is printable ASCII text, and raises InvalidArgument otherwise."""
    if not isinstance(value, str):
        raise InvalidArgument(f"{name} must be text, got {type_name(value)}")
    if not value.isascii() or not value.isprintable():
        raise InvalidArgument(f"{name} must be printable ASCII text, got {shortened(ascii(value))}")
    return value


def words_of(value: object, name: str) -> str:
    """Returns the text `value` with unencodable characters replaced. Raises InvalidArgument."""
    if not isinstance(value, str):
        raise InvalidArgument(f"{name} must be text, got {type_name(value)}")
    return value.encode(errors="replace").decode()


def integer_of(value: object, name: str, bits: int = 64) -> int:
    """Returns `value` as a signed integer of at most `bits` bits. Raises InvalidArgument."""
    if not isinstance(value, (int, torch.SymInt)):
        try:
            value = operator.index(value)  # type: ignore[arg-type]
        except (TypeError, ValueError, RuntimeError):
            raise InvalidArgument(f"{name} must be an integer, got {type_name(value)}") from None
    most = 1 << (bits - 1)
    if isinstance(value, int) and not -most <= value < most:
        raise InvalidArgument(f"{name} must be an integer of {bits} bits, got a larger one")
    return value  # type: ignore[return-value]


def count_of(value: object, name: str) -> int:
    """Returns `value` as an integer of at least 0. Raises InvalidArgument."""
    if (count := integer_of(value, name)) < 0:
        raise InvalidArgument(f"{name} must not be negative, got {count}")
    return count


def warn_of_no_member(function: str) -> None:
    warnings.warn(
        f"{function} does nothing on a rank that does not belong to the given group", stacklevel=3
    )


def is_no_member(group: object) -> bool:
    """Returns whether `group` is the placeholder that torch gives to ranks outside a group."""
    return group is dist.GroupMember.NON_GROUP_MEMBER


def group_of(value: object) -> dist.ProcessGroup:
    """Returns the process group `value`, or the default group for None. Raises InvalidArgument."""
    if is_no_member(value):
        raise InvalidArgument("no usable process group: this rank is not a member of it")
    group = dist.group.WORLD if value is None else value
    if group is None:
        raise InvalidArgument("the default process group has not been initialized")
    if not isinstance(group, dist.ProcessGroup):
        raise InvalidArgument(
            f"group must be a torch.distributed.ProcessGroup or None, got {type_name(group)}"
        )
    return group
