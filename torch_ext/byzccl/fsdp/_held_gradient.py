# SPDX-License-Identifier: MIT
"""Lets FSDP create a group's gradients before their aggregate is known."""

from __future__ import annotations

from typing import Any

import torch

from byzccl._torch.autograd import accumulation_hooks, is_in_backward
from byzccl._torch.fsdp_groups import ParameterGroup
from byzccl.fsdp._buffer_layout import BufferLayout
from byzccl.fsdp._tensor_parallel import Packing


class HeldGradient:
    """The gradient of one parameter group, from FSDP's reduction until the rule has selected."""

    def __init__(
        self, group: ParameterGroup, buffer: torch.Tensor, packing: Packing | None
    ) -> None:
        self._group = group
        self._packing = packing
        self._sent = buffer
        self.buffer = buffer
        """[d] The output of FSDP's reduction, from which FSDP creates the gradients."""
        self._stream = torch.cuda.current_stream(buffer.device) if buffer.is_cuda else None
        self._parameters = group.parameters
        # Gradients of earlier backward passes must not be part of this pass's vote.
        self._earlier = [parameter.grad for parameter in self._parameters]
        for parameter in self._parameters:
            parameter.grad = None
        self._new: list[Any] = []

    def complete(self) -> None:
        """Orders the current stream after FSDP's work on it.

        Call this after FSDP has created the gradients.
        """
        if self._stream is not None:
            torch.cuda.current_stream(self.buffer.device).wait_stream(self._stream)
        self._new = [parameter.grad for parameter in self._parameters]

    def vote(self) -> torch.Tensor:
        """Returns the tensor to send, after complete()."""
        if self._packing is not None:
            self._sent = self._packing.pack(self.buffer)[0]
        return self._sent

    def results(self) -> list[torch.Tensor]:
        """Returns this rank's shard of each new gradient, in the order of the buffer."""
        new = (self._new[index] for index in self._group.buffer_order)
        return [each.to_local() for each in new if each is not None]

    def restore_earlier(self) -> None:
        """Gives the parameters their earlier gradients back, between complete() and land()."""
        for parameter, earlier in zip(self._parameters, self._earlier, strict=True):
            if earlier is not None:
                parameter.grad = earlier

    def add_to_earlier(self) -> None:
        """Takes the place of accumulate() after restore_earlier()."""
        for earlier, new in zip(self._earlier, self._new, strict=True):
            if earlier is not None and new is not None:
                earlier.to_local().add_(new.to_local())

    def land(self) -> None:
        """Copies the aggregate from the buffer into the gradients that are not views of it.

        Raises Error if the buffer does not have the expected layout.
        """
        layout = BufferLayout(self._group, [gradient is not None for gradient in self._new])
        layout.check(self._new, self.buffer)
        if self._packing is not None:
            self._packing.unpack(self._sent, self.buffer)
        for index in layout.offsets:
            local = self._new[index].to_local()
            if local.untyped_storage().data_ptr() != self.buffer.untyped_storage().data_ptr():
                local.copy_(layout.view(self.buffer, index, local.shape))

    def accumulate(self) -> None:
        """Adds the new gradients to those of earlier backward passes."""
        for parameter, earlier in zip(self._parameters, self._earlier, strict=True):
            if earlier is not None:
                # The gradient may also come from a later reduction of the same group.
                if (new := parameter.grad) is not None:
                    earlier.to_local().add_(new.to_local())
                parameter.grad = earlier


def why_not_hold(group: ParameterGroup) -> str:
    """Returns why the gradient is needed before the backward pass ends, or "" if it is not."""
    if not is_in_backward():
        return "FSDP reduces it outside of the backward pass"
    if group.is_offloaded:
        return "FSDP offloads its gradients at once"
    if any(map(accumulation_hooks, group.parameters)):
        return "a post-accumulate-grad hook reads its gradients at once"
    if len({p.dtype for p in group.parameters if p.requires_grad}) > 1:
        return "its trainable parameters differ in dtype"
    return ""
