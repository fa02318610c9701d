# SPDX-License-Identifier: MIT
"""The training job that a group of ranks is part of, and communicators that outlive lost ranks."""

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
    """The group is part of a job. Communicators of it that survive() gets are added to these."""
    _of_group[group] = _Job(job, rank, communicators)


def own_rank() -> int:
    """Returns this process's global rank, or its rank in the job, which no loss renumbers."""
    job = _of_group.get(group_of(None))
    return dist.get_rank() if job is None else job.rank


def survive(communicator: Communicator, group: dist.ProcessGroup) -> None:
    """Lets a communicator go on without ranks that are lost, and see those that come back."""
    job = _of_group.get(group)
    communicator.survive(None if job is None else job.core)
    if job is not None:
        job.communicators.add(communicator)
