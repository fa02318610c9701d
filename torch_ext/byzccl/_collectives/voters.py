# SPDX-License-Identifier: MIT
"""Describes the voters whose gradients a rule compares: ranks, or groups of several ranks."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import Store

from byzccl._base.machine import Machine
from byzccl._base.ranks import Ranks
from byzccl._collectives import jobs
from byzccl._collectives.communicator import Communicator
from byzccl.options import CommunicatorOptions


class Voters(NamedTuple):
    """The voters of a model. Each has one row in a report."""

    own: int
    """This process's row."""
    first: bool
    """Whether this process is the first one of its row."""
    left: Callable[[], Collection[int]]
    """Returns the rows that still contribute a vector; training may continue without lost ranks."""
    machines: tuple[Machine, ...]
    store: Store
    """A store whose keys only these voters share."""
    kind: str
    """ "rank", "replica" or "voter"."""
    members: tuple[Machine, ...] = ()
    """The machine of each rank, if the rows are voters."""
    member: int | None = None
    """This process's rank, if the rows are voters."""
    may_join: Callable[[], bool] = lambda: False
    """Whether ranks may have run out of data under Join."""
    job_ranks: tuple[int, ...] = ()
    """The rank in the whole job of each rank of the communicator; empty if they are the same."""
    momentum: float = 0.0
    """The momentum of the vectors that the voters send."""
    devices: tuple[Machine, ...] = ()
    """The machine of each rank of the communicator; empty if `machines` has those."""
    rank: int | None = None
    """This process's rank in the communicator; None if it is `own`."""
    subgroups: int = 1
    """With several, the rule decides within each, and a report has only the rows compared()."""

    def compared(self) -> range:
        """Returns the rows of this process's subgroup, in the order of its reports."""
        return range(self.own % self.subgroups, len(self.machines), self.subgroups)

    def _lowest(self) -> int:
        return min(self.left()) if self.subgroups == 1 else 0

    def ranks(self) -> Ranks:
        """Returns the processes behind the rows."""
        devices, own = self.devices or self.machines, self.own if self.rank is None else self.rank
        width, job_ranks = len(self.ranks_of(0)), self.job_ranks or range(len(devices))
        return Ranks(devices, job_ranks, own, lambda: width * self._lowest(), width, self.subgroups)

    def ranks_of(self, row: int) -> range:
        """Returns the ranks of the communicator that share a row."""
        width = len(self.devices or self.machines) // len(self.machines)
        return range(row * width, (row + 1) * width)

    def lost_ranks(self) -> list[int]:
        """Returns the ranks of the communicator without which training has continued."""
        left, rows = self.left(), range(len(self.machines))
        gone = () if len(left) == len(rows) else set(rows).difference(left)
        return [rank for row in gone for rank in self.ranks_of(row)]

    def job_rank(self, rank: int) -> int:
        """Returns the number under which messages show a rank of the communicator."""
        return self.job_ranks[rank] if self.job_ranks else rank

    def speaks(self) -> bool:
        """Returns whether this process is the one that logs for all voters."""
        return self.first and self.own == self._lowest()


class MeshCommunicator(Communicator):
    """Numbers the ranks replica by replica, whatever their order in the job is."""

    def __init__(
        self, ranks: torch.Tensor, device: torch.device, options: CommunicatorOptions
    ) -> None:
        """Connects the global `ranks` [replicas, options.parts]."""
        self.global_ranks = ranks.flatten().tolist()
        # A process group of these ranks alone would hang if they are in different numbers of
        # groups, because torch derives its name from that number.
        super().__init__(dist.group.WORLD, device=device, **vars(options))

    def _members(self, group: dist.ProcessGroup) -> tuple[str, list[int]]:
        return name_of_mesh(self.global_ranks), self.global_ranks


def name_of_mesh(global_ranks: list[int]) -> str:
    """Returns what takes the place of a group's name in the store's keys."""
    return "mesh-" + hashlib.sha256(str(sorted(global_ranks)).encode()).hexdigest()[:16]


def ranks(communicator: Communicator) -> Voters:
    """Returns the voters of a communicator: its ranks, its replicas, or groups of ranks."""
    rank, machines, store = communicator.rank, communicator.machines, communicator.store
    in_job = jobs.ranks_in_job(communicator.global_ranks)
    if isinstance(communicator, MeshCommunicator):
        voters = _replicas(communicator, communicator._options.parts, in_job)
    else:
        voters = Voters(rank, True, lambda: communicator.left, machines, store, "rank")
    if communicator.ranks_per_voter > 1:
        groups = _replicas(communicator, communicator.ranks_per_voter, in_job)
        voters = groups._replace(kind="voter", members=machines, member=rank)
    if communicator._subgroups > 1:  # They survive no loss, so no step needs to list all ranks.
        rows = range(len(voters.machines))
        voters = voters._replace(left=lambda: rows, subgroups=communicator._subgroups)
    return voters._replace(job_ranks=in_job, devices=machines, rank=rank)


def _numbers(ranks: list[int]) -> str:
    if len(ranks) == 1:
        return f"rank {ranks[0]}"
    if ranks == list(range(ranks[0], ranks[-1] + 1)):
        return f"ranks {ranks[0]} to {ranks[-1]}"
    return f"ranks {', '.join(map(str, ranks))}"


def _replicas(communicator: Communicator, shards: int, names: Sequence[int]) -> Voters:
    """Returns voters of `shards` consecutive ranks each. Messages show the ranks as `names`."""
    machines = []
    for first in range(0, communicator.size, shards):
        several = communicator.machines[first : first + shards]
        hosts = ", ".join(dict.fromkeys(machine.host for machine in several))
        numbers = _numbers(list(names[first : first + shards]))
        machines.append(Machine(f"{numbers} on {hosts}", several[0].gpu if shards == 1 else ""))
    own, place = divmod(communicator.rank, shards)

    def left() -> list[int]:
        return [rank // shards for rank in communicator.left[::shards]]

    return Voters(own, place == 0, left, tuple(machines), communicator.store, "replica")
