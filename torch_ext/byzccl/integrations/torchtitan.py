# SPDX-License-Identifier: MIT
"""Robust gradients in torchtitan, for a Trainer of your own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch

from byzccl.models import _robustify
from byzccl.rule import RuleLike

if TYPE_CHECKING:
    from byzccl import ddp, fsdp


def robustify(
    model_parts: Sequence[torch.nn.Module], rule: RuleLike = "guarded_mean(f=1)", **options: Any
) -> list[ddp.Robust | fsdp.Robust]:
    """Replaces the mean of gradients by the robust aggregate of `rule` in a Trainer's model parts.

    `options` are keywords for byzccl.robustify.
    """
    return [_robustify(part, rule, **options) for part in model_parts]
