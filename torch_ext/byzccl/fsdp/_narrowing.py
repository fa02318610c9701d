# SPDX-License-Identifier: MIT
"""Decides from FSDP's state whether 16-bit gradients may stay so until their owner has them."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from byzccl._torch.fsdp_groups import ParameterGroup
from byzccl.fsdp._selections import Selections
from byzccl.options import CommunicatorOptions


class Narrowing:
    """FSDP widens gradients for a sum in flight, which `sharded` and `ring` do not compute.

    The ranks may decide differently. Their headers then make all of them send float32.
    """

    def __init__(
        self, groups: Sequence[ParameterGroup], selections: Selections, options: CommunicatorOptions
    ) -> None:
        self._groups = groups
        self._uses_plans = options.planned and groups[0].device.type == "cuda"
        # FSDP itself divides the buffer of a single rank, and an injected fault may scale it.
        # With plans, a rank with such a fault must still declare the type that the others do.
        is_scaled = selections.n == 1 or (selections.is_tampered and not self._uses_plans)
        is_possible = options.algorithm != "sketched" and not is_scaled
        self._widened = {group for group in groups if is_possible and group.reduces_in_float32}
        self._selections = selections

    def begin_step(self) -> None:
        """Decides for the whole backward pass, because only its first call may have a header."""
        has_accumulated = any(group.has_accumulated for group in self._widened)
        is_safe = not self._uses_plans or self._ranks_decide_alike()
        self._selections.may_narrow = bool(self._widened) and is_safe and not has_accumulated

    def _ranks_decide_alike(self) -> bool:
        """Plans have no headers, but with an all-gather in each pass no rank accumulates alone."""
        return any(group.gathers_in_backward for group in self._groups)

    def dtype_of(self, group: ParameterGroup) -> torch.dtype | None:
        """Returns the 16-bit type that all gradients of the next reduction have, or None."""
        if not self._selections.may_narrow or group not in self._widened:
            return None
        if group.has_custom_input:  # It may scale the gradients.
            return None
        dtypes = group.gradient_dtypes()
        return dtypes.pop() if dtypes in ({torch.bfloat16}, {torch.float16}) else None
