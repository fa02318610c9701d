# SPDX-License-Identifier: MIT
"""Summarizes the activations and gradients of a pass in a few numbers for each parameter."""

from __future__ import annotations

import itertools

import torch

from byzccl._torch.compiler import outside_compiler
from byzccl._torch.tensors import is_transformed, local_part, without_torch_dispatch

SUMS = 17
"""The number of sums for each tensor. It is prime, so that no sum follows a column of a layer."""
_MAX_PADDED = 2**16
"""Up to this size, a copy is faster than separate operations for the last elements."""


def _sums(flat: torch.Tensor) -> torch.Tensor:
    """Returns [SUMS]: sum k is that of the elements k, k + SUMS, k + 2 SUMS and so on."""
    size = flat.numel()
    if size > _MAX_PADDED and size % SUMS:
        return _sums(flat[: -(size % SUMS)]) + _sums(flat[-(size % SUMS) :])
    if size % SUMS:
        flat = torch.constant_pad_nd(flat, (0, -size % SUMS))
    dtype = torch.float64 if flat.dtype == torch.float64 else torch.float32
    return flat.view(-(-size // SUMS), SUMS).sum(0, dtype=dtype)


class Summary:
    """Has 2 P + 1 rows for a model with P parameters.

    Row p is the gradient of parameter p, row P + p the output of the module whose first parameter
    is p, and the last row the output of the model. The sums are linear in the tensors.
    """

    def __init__(self, parameters: int, device: torch.device) -> None:
        self.parameters = parameters
        self._device = device
        self._rows: dict[int, torch.Tensor] = {}
        self._times: dict[int, int] = {}
        self._clock = itertools.count(1)
        self.epsilon = torch.finfo(torch.float32).eps
        """The precision of the least precise tensor so far."""

    def add(self, row: int, tensor: object) -> None:
        """Adds a dense floating-point tensor, and ignores any other value."""
        if not isinstance(tensor, torch.Tensor) or tensor.layout != torch.strided:
            return
        tensor = local_part(tensor)
        if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or tensor.is_nested:
            return
        if is_transformed(tensor) or tensor.is_meta:
            return
        if not tensor.is_floating_point() or tensor.element_size() == 1:
            return
        self.epsilon = max(self.epsilon, torch.finfo(tensor.dtype).eps)
        # Selective activation checkpointing counts the operators that it sees.
        with without_torch_dispatch():
            sums = _sums(tensor.detach().reshape(-1)).to(self._device, torch.float32)
            self._rows[row] = sums + self._rows[row] if row in self._rows else sums
        self._times[row] = next(self._clock)

    @outside_compiler
    def add_gradient(self, parameter: int, gradient: torch.Tensor | None) -> None:
        """A hook for a parameter, which may run in a compiled backward pass."""
        self.add(parameter, gradient)

    def table(self) -> torch.Tensor:
        """Returns [2 P + 1, 1 + SUMS] float32 on the CPU: each row's place in time, and its sums.

        Rows that were never written are 0, like those of zeros.
        """
        table = torch.zeros(2 * self.parameters + 1, 1 + SUMS, dtype=torch.float32, device="cpu")
        if self._rows:
            rows = list(self._rows)
            table[rows, 0] = table.new_tensor([self._times[row] for row in rows])
            table[rows, 1:] = torch.stack(list(self._rows.values())).cpu()
        return table
