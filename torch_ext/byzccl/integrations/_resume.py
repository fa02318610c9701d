# SPDX-License-Identifier: MIT
"""Lets a job resume on another number of ranks, as it must once a bad host has been removed."""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from byzccl import ddp, fsdp

_Robust = TypeVar("_Robust", bound="ddp.Robust | fsdp.Robust")


def resumable(robust: _Robust) -> _Robust:
    """Makes `robust` skip a state of another number of ranks, with a warning, and returns it.

    The rank numbers of such a state no longer mean the same devices, so none of it applies.
    """
    load = robust.load_state_dict

    @functools.wraps(load)
    def load_or_skip(state: Mapping[str, Any]) -> None:
        saved = state.get("excluded") if isinstance(state, Mapping) else None
        if isinstance(saved, Sequence) and len(saved) != len(robust.excluded):
            logging.getLogger("byzccl").warning(
                "byzccl restarts its state, which was saved by %d ranks and not by %d",
                len(saved),
                len(robust.excluded),
            )
        else:
            load(state)

    vars(robust)["load_state_dict"] = load_or_skip
    return robust
