# SPDX-License-Identifier: MIT
"""The momentum of one worker."""

from __future__ import annotations

import torch


class Momentum:
    """m = beta m + (1 - beta) g, and the first m is g, as with robustify(momentum=beta).

    An element that is not finite is sent but not kept. torch_ext/csrc/ddp/reducer_hook.cpp has the
    same operations for DDP's buckets.
    """

    def __init__(self, beta: float) -> None:
        self.beta = beta
        self.value: torch.Tensor | None = None

    def add(self, gradient: torch.Tensor) -> torch.Tensor:
        if self.beta == 0:
            return gradient
        if self.value is None:
            before, sent = torch.zeros_like(gradient), gradient
        else:
            before, sent = self.value, torch.lerp(self.value, gradient, 1 - self.beta)
        self.value = torch.where(sent.isfinite(), sent, before)
        return sent
