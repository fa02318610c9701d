# SPDX-License-Identifier: MIT
"""Where the gradient of each parameter lies in the output of FSDP's reduction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from byzccl._torch.fsdp_groups import ParameterGroup
from byzccl.errors import Error


class BufferLayout:
    """The layout of one reduction. Torch does not document it, so check() compares the two."""

    def __init__(self, group: ParameterGroup, is_reduced: Sequence[bool]) -> None:
        """`is_reduced` has an entry for each parameter of the group."""
        self._name = group.name
        self._shapes = group.padded_shapes
        self._size = 0
        self.offsets: dict[int, int] = {}
        """The first element of each gradient by its parameter's index, in the buffer's order."""
        for index in group.buffer_order:
            if is_reduced[index]:
                self.offsets[index] = self._size
                self._size += self._shapes[index].numel()

    @classmethod
    def of_next_reduction(cls, group: ParameterGroup) -> BufferLayout:
        """FSDP's buffer leaves out frozen and unused parameters, which may change in every step."""
        gradients = enumerate(group.unreduced_gradients())
        return cls(group, [g is not None or group.reduces_if_unused(i) for i, g in gradients])

    def sizes(self) -> list[int]:
        """Returns the elements of each gradient with its padding, in the buffer's order."""
        return [self._shapes[index].numel() for index in self.offsets]

    def view(self, buffer: torch.Tensor, index: int, shape: torch.Size) -> torch.Tensor:
        """Returns the gradient of a parameter whose shard has `shape`, without the padding."""
        padded = self._shapes[index]
        part = buffer.narrow(0, self.offsets[index], padded.numel()).view(padded)
        return part[tuple(map(slice, shape))]

    def check(self, gradients: Sequence[Any], buffer: torch.Tensor | None = None) -> None:
        """Raises Error if the gradients that FSDP has just created contradict this layout.

        FSDP returns views of the buffer, or of copies of its ranges. Gradients that share a storage
        must therefore be as far apart as they are here. No value is read.
        """
        origins: dict[int, int] = {}
        fits = buffer is None or buffer.shape == (self._size,)
        if buffer is not None:
            origins[buffer.untyped_storage().data_ptr()] = int(buffer.storage_offset())
        for index, offset in self.offsets.items():
            if gradients[index] is not None and (local := gradients[index].to_local()).numel():
                origin = local.storage_offset() - offset
                fits &= origins.setdefault(local.untyped_storage().data_ptr(), origin) == origin
        if not fits:
            raise Error(
                f'torch {torch.__version__} arranges the gradients of "{self._name}" in FSDP\'s '
                "buffer in a way that byzccl does not know, so a parameter could get another's "
                "gradient. Use a version of torch that byzccl supports"
            )
