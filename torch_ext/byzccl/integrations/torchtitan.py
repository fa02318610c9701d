# SPDX-License-Identifier: MIT
"""Robust gradients in torchtitan, for a Trainer of your own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from byzccl import ddp
from byzccl.rule import RuleLike


def robustify(
    model_parts: Sequence[torch.nn.Module], rule: RuleLike = "guarded_mean(f=1)", **options: Any
) -> list[ddp.Robust]:
    """Replaces the mean of gradients by the robust aggregate of `rule` in a Trainer's model parts.

    `options` are keywords for byzccl.ddp.robustify.
    """
    return [ddp.robustify(part, rule, **options) for part in model_parts]
