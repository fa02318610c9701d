# SPDX-License-Identifier: MIT
"""Links process groups to their elastic job, for communicators that survive lost ranks."""

from __future__ import annotations

import weakref
from typing import NamedTuple

import torch.distributed as dist

from byzccl import _C
from byzccl._inputs.arguments import group_of
from byzccl.communicator import Communicator


class _Job(NamedTuple):
    core: _C.Job
    rank: int
    communicators: weakref.WeakSet[Communicator]


_of_group: weakref.WeakKeyDictionary[dist.ProcessGroup, _Job] = weakref.WeakKeyDictionary()


def form(
    group: dist.ProcessGroup, job: _C.Job, rank: int, communicators: weakref.WeakSet[Communicator]
) -> None:
    """Records that `group` is part of `job`. survive() will add to `communicators`."""
    _of_group[group] = _Job(job, rank, communicators)


def own_rank() -> int:
    """Returns this process's rank in the job, which is stable, or else its global rank."""
    job = _of_group.get(group_of(None))
    return dist.get_rank() if job is None else job.rank


def survive(communicator: Communicator, group: dist.ProcessGroup) -> None:
    """Lets a communicator continue without lost ranks, and detect those that want to rejoin."""
    job = _of_group.get(group)
    communicator.survive(None if job is None else job.core)
    if job is not None:
        job.communicators.add(communicator)
