# SPDX-License-Identifier: MIT
"""A weak reference to the values of a tensor, which still works while its model is being freed."""

from __future__ import annotations

import weakref

import torch


class WeakValues:
    """It refers to the storage, which the garbage collector frees only after its callbacks.

    A weak reference to the tensor would be dead by then, and would make swap_tensors fail.
    """

    def __init__(self, values: torch.Tensor) -> None:
        self._storage = weakref.ref(storage := values.untyped_storage())
        self._bytes, self._dtype = storage.nbytes(), values.dtype
        self._layout = values.storage_offset(), values.shape, values.stride()

    def __call__(self) -> torch.Tensor | None:
        """Returns None once the storage is gone, or has been resized."""
        if (storage := self._storage()) is None or storage.nbytes() != self._bytes:
            return None
        return torch.empty(0, dtype=self._dtype, device=storage.device).set_(storage, *self._layout)
