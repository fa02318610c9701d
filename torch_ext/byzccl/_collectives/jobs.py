# SPDX-License-Identifier: MIT
"""Links process groups to their elastic job, for communicators that survive lost ranks."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any, Protocol

import torch.distributed as dist

from byzccl import _C
from byzccl._base.arguments import group_of


class _Communicator(Protocol):
    def survive(self, job: _C.Job | None, /) -> None: ...


class _JobGroup(_C.JobGroup):
    """The link of a group that Python's Rendezvous has formed."""

    def __init__(
        self, job: _C.Job, rank: int, members: _C.Membership, communicators: weakref.WeakSet[Any]
    ) -> None:
        super().__init__(job)
        self.rank = rank
        self.members = members
        self.communicators = communicators


def form(
    job: _C.Job, rank: int, members: _C.Membership, communicators: weakref.WeakSet[Any]
) -> None:
    """Records that the default group is part of `job`. survive() will add to `communicators`."""
    _C.set_job(group_of(None), _JobGroup(job, rank, members, communicators))


def add_voters(group: dist.ProcessGroup, ranks_per_voter: int) -> None:
    """Makes the Rendezvous of `group`, if it has one, form its later groups of whole voters."""
    if isinstance(link := _C.job_of(group), _JobGroup):
        link.members.add_voters(ranks_per_voter)


def own_rank() -> int:
    """Returns this process's rank in the job, which is stable, or else its global rank."""
    link = _C.job_of(group_of(None))
    return link.rank if isinstance(link, _JobGroup) else dist.get_rank()


def ranks_in_job(global_ranks: Sequence[int]) -> tuple[int, ...]:
    """Returns the numbers that these processes keep when a Rendezvous forms a new group."""
    link = _C.job_of(group_of(None))
    if link is None:
        return tuple(global_ranks)
    numbers = link.job.ranks
    return tuple(numbers[rank] for rank in global_ranks)


def survive(communicator: _Communicator, group: dist.ProcessGroup) -> None:
    """Lets a communicator continue without lost ranks, and detect those that want to rejoin."""
    link = _C.job_of(group)
    communicator.survive(None if link is None else link.job)
    if isinstance(link, _JobGroup):
        link.communicators.add(communicator)
