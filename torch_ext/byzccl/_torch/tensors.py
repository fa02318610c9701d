# SPDX-License-Identifier: MIT
"""Tensor subclasses, and the dispatcher's ways around them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch


def is_dtensor(value: object) -> bool:
    return isinstance(value, torch.Tensor) and hasattr(value, "_local_tensor")


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the plain tensor with this rank's values of a DTensor or another subclass.

    Unlike DTensor.to_local(), it never returns a view, so its `data` can be assigned.
    """
    return awaited(getattr(tensor, "_local_tensor", tensor))


def is_awaitable(tensor: torch.Tensor) -> bool:
    """Returns whether this is the wrapper that a functional collective returns."""
    return hasattr(tensor, "trigger_wait")


def awaited(tensor: Any) -> torch.Tensor:
    """Returns the tensor inside the result of a functional collective, and any other unchanged."""
    result: torch.Tensor = tensor.trigger_wait() if is_awaitable(tensor) else tensor
    return result


def is_wrapper(tensor: torch.Tensor) -> bool:
    """Returns whether the tensor's class implements the operators. It may then have no memory."""
    return type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__


def is_capturing() -> bool:
    """Returns whether a CUDA graph is capturing the current device's stream."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def is_transformed(tensor: torch.Tensor) -> bool:
    """Returns whether a transform of torch.func, such as vmap, has wrapped the tensor."""
    return torch._C._functorch.is_functorch_wrapped_tensor(tensor)


def without_torch_function() -> Any:
    """Returns a context in which no subclass overrides a function."""
    return torch._C.DisableTorchFunctionSubclass()


def without_torch_dispatch() -> Any:
    """Returns a context whose operators no dispatch mode sees."""
    return torch._C._DisableTorchDispatch()


def copy_all(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Copies with far fewer kernel launches than a loop."""
    torch._foreach_copy_(list(targets), list(sources))
