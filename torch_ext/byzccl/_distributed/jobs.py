# SPDX-License-Identifier: MIT
"""Links process groups to their elastic job, for communicators that survive lost ranks."""

from __future__ import annotations

import weakref
from collections.abc import Sequence

import torch.distributed as dist

from byzccl import _C
from byzccl._inputs.arguments import group_of
from byzccl.communicator import Communicator


class _JobGroup(_C.JobGroup):
    """The link of a group that Python's Rendezvous has formed."""

    def __init__(
        self, job: _C.Job, rank: int, communicators: weakref.WeakSet[Communicator]
    ) -> None:
        super().__init__(job)
        self.rank = rank
        self.communicators = communicators


def form(
    group: dist.ProcessGroup, job: _C.Job, rank: int, communicators: weakref.WeakSet[Communicator]
) -> None:
    """Records that `group` is part of `job`. survive() will add to `communicators`."""
    _C.set_job(group, _JobGroup(job, rank, communicators))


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


def survive(communicator: Communicator, group: dist.ProcessGroup) -> None:
    """Lets a communicator continue without lost ranks, and detect those that want to rejoin."""
    link = _C.job_of(group)
    communicator.survive(None if link is None else link.job)
    if isinstance(link, _JobGroup):
        link.communicators.add(communicator)
