# SPDX-License-Identifier: MIT
"""Tells counts, whose sums must be exact, from gradients."""

from __future__ import annotations

import functools
import gc

import torch

from byzccl._compatibility import WrongType
from byzccl._inputs.arguments import type_name
from byzccl._messages import say
from byzccl._torch.autograd import is_in_backward

_MAX_COUNTS = 64
"""A sum of at most this many elements is taken for counts, unless it is a gradient."""


class Counts:
    def __init__(self, model: torch.nn.Module | None) -> None:
        if model is not None and not isinstance(model, torch.nn.Module):
            raise WrongType(f"model must be a torch.nn.Module or None, got {type_name(model)}")
        self._model = model
        self._has_warned = False

    def is_count(self, tensor: torch.Tensor, is_sum: bool) -> bool:
        """Returns whether a sum or an average must be exact.

        All groups must agree, so the answer never depends on values. torchft's own wrappers reduce
        gradients in a backward pass.
        """
        if is_in_backward() or isinstance(tensor, torch.nn.Parameter):
            return False
        if tensor.numel() <= (_MAX_COUNTS if is_sum else 1):
            found = self._on_heap if self._model is None else self._model.parameters()
            gradients = (p.grad for p in found if type(p.grad) is torch.Tensor)
            return all(g.is_sparse or g.data_ptr() != tensor.data_ptr() for g in gradients)
        if is_sum and not self._has_warned:
            self._has_warned = True
            say("sum-taken-for-gradient", most=_MAX_COUNTS, shape=list(tensor.shape))
        return False

    @functools.cached_property
    def _on_heap(self) -> list[torch.Tensor]:
        """A Manager does not know its model, nor a gradient its parameter. This searches once."""
        found = (each for each in gc.get_objects() if issubclass(type(each), torch.nn.Parameter))
        return [parameter for parameter in found if parameter.data.numel() <= _MAX_COUNTS]
