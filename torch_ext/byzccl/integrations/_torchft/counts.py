# SPDX-License-Identifier: MIT
"""Tells counts, whose sums must be exact, from gradients."""

from __future__ import annotations

import functools
import gc

import torch

from byzccl._base.arguments import type_name
from byzccl._torch.autograd import is_in_backward
from byzccl.errors import InvalidArgument

_MAX_COUNTS = 64
"""A sum of at most this many elements is taken for counts, unless it is a gradient."""


class Counts:
    def __init__(self, model: torch.nn.Module | None) -> None:
        if model is not None and not isinstance(model, torch.nn.Module):
            raise InvalidArgument(
                f"model must be a torch.nn.Module or None, got {type_name(model)}"
            )
        self._model = model

    def is_count(self, tensor: torch.Tensor, is_sum: bool) -> bool:
        """Returns whether a sum or an average must be exact.

        All groups must agree, so the answer never depends on values. torchft's own wrappers reduce
        gradients in a backward pass. Raises InvalidArgument for a sum that may be either.
        """
        if is_in_backward() or isinstance(tensor, torch.nn.Parameter):
            return False
        is_small = tensor.numel() <= (_MAX_COUNTS if is_sum else 1)
        if not (is_small or is_sum):
            return False
        if self._is_gradient(tensor):
            return False
        if not is_small:
            vars(self).pop("_on_heap", None)  # Its parameter may have had no gradient before.
            if self._is_gradient(tensor):
                return False
            raise InvalidArgument(
                f"byzccl cannot tell whether this sum of shape {list(tensor.shape)} is a gradient. "
                "If it is, pass reduce_op=ReduceOp.AVG. If it holds counts, use an integer dtype, "
                f"or sums of at most {_MAX_COUNTS} elements"
            )
        return True

    def _is_gradient(self, tensor: torch.Tensor) -> bool:
        found = self._on_heap if self._model is None else self._model.parameters()
        gradients = (p.grad for p in found if type(p.grad) is torch.Tensor)
        return any(not g.is_sparse and g.data_ptr() == tensor.data_ptr() for g in gradients)

    @functools.cached_property
    def _on_heap(self) -> list[torch.Tensor]:
        """A Manager does not know its model, nor a gradient its parameter."""
        found = (each for each in gc.get_objects() if issubclass(type(each), torch.nn.Parameter))
        return [each for each in found if each.data.numel() <= _MAX_COUNTS or each.grad is not None]
