# SPDX-License-Identifier: MIT
"""A registered rule may be missing on a single rank, for which the others must not wait."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import torch
import torch.distributed as dist

from byzccl import _C
from byzccl._base.arguments import group_of
from byzccl._collectives.voters import name_of_mesh
from byzccl._rules.rule import RuleLike, core_rule
from byzccl._torch.c10d import store_of
from byzccl.errors import Error, InvalidArgument

Members = dist.ProcessGroup | torch.Tensor
"""The ranks of a communicator: a group, or the global ranks of a MeshCommunicator."""


def check_rule(rule: RuleLike | None, first_members: Callable[[], Members]) -> None:
    """Raises InvalidArgument for an unknown rule, after it has declined the first rendezvous.

    `first_members` must make the collective calls that the other ranks make before they meet.
    """
    if rule is None:
        return
    try:
        core_rule(rule)
    except InvalidArgument as error:
        with suppress(Error, IndexError):  # The model may be invalid too, and then has no group.
            _decline(first_members(), str(error))
        raise


def _decline(members: Members, reason: str) -> None:
    if isinstance(members, torch.Tensor):
        group, ranks = group_of(None), members.flatten().tolist()
        name = name_of_mesh(ranks)
    else:
        group, ranks, name = members, dist.get_process_group_ranks(members), members.group_name
    keys = _C.next_store(group, store_of(group), f"byzccl/{name}")
    _C.decline_meeting(keys, ranks.index(dist.get_rank()), len(ranks), reason)
