# SPDX-License-Identifier: MIT
"""A registered rule may be missing on a single rank, for which the others must not wait."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import torch.distributed as dist

from byzccl import _C
from byzccl._rules.rule import RuleLike, core_rule
from byzccl._torch.c10d import store_of
from byzccl.errors import Error, InvalidArgument


def check_rule(
    rule: RuleLike | None, group_of_model: Callable[[], dist.ProcessGroup | None]
) -> None:
    """Raises InvalidArgument for an unknown rule, after it has declined the group's rendezvous."""
    if rule is None:
        return
    try:
        core_rule(rule)
    except InvalidArgument as error:
        with suppress(Error, IndexError):  # The model may be invalid too, and then has no group.
            if (group := group_of_model()) is not None:
                keys = _C.next_store(group, store_of(group), f"byzccl/{group.group_name}")
                _C.decline_meeting(keys, group.rank(), group.size(), str(error))
        raise
