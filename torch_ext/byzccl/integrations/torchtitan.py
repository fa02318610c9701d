# SPDX-License-Identifier: MIT
"""Robust gradients in torchtitan, for a Trainer of your own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch

from byzccl._robustify import _robustify
from byzccl._rules.rule import RuleLike

if TYPE_CHECKING:
    from byzccl import ddp, fsdp


def robustify(
    model_parts: Sequence[torch.nn.Module],
    rule: RuleLike | None = None,
    *,
    against: str | None = None,
    **options: Any,
) -> list[ddp.Robust | fsdp.Robust]:
    """Replaces the mean of gradients by the robust aggregate of `rule` in a Trainer's model parts.

    The keywords are those of byzccl.robustify. Save the state of the returned objects in the
    Trainer's, so that their steps continue after a restart.
    """
    return [_robustify(part, rule, against=against, **options) for part in model_parts]
