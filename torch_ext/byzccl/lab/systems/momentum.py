# SPDX-License-Identifier: MIT
"""The momentum of one worker."""

from __future__ import annotations

import torch

from byzccl import _C


class Momentum:
    """m = beta m + (1 - beta) g, and the first m is g, by the code of robustify(momentum=beta).

    An element that is not finite is sent but not kept.
    """

    def __init__(self, beta: float) -> None:
        self.beta = beta
        self.value: torch.Tensor | None = None

    def add(self, gradient: torch.Tensor) -> torch.Tensor:
        if self.beta == 0:
            return gradient
        last = torch.zeros_like(gradient) if self.value is None else self.value
        sent = gradient.clone()
        self.value = _C.advance_momentum(last, sent, self.beta, self.value is None).clone()
        return sent
