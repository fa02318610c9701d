# SPDX-License-Identifier: MIT
"""Describes the voters whose gradients a rule compares: ranks, or groups of several ranks."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from torch._C._distributed_c10d import Store
from torch.nn.parallel import DistributedDataParallel

from byzccl.communicator import Communicator
from byzccl.machine import Machine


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
    """Whether ranks may have run out of data under Join, and so send zeros."""

    def speaks(self) -> bool:
        """Returns whether this process is the one that logs for all voters."""
        return self.first and self.own == min(self.left())


def ranks(
    communicator: Communicator, model: weakref.ref[DistributedDataParallel] | None = None
) -> Voters:
    """Returns the voters of a communicator: its ranks, or groups of `ranks_per_voter` ranks.

    `model` is the DDP module that they train.
    """

    def may_join() -> bool:
        if model is None:
            return False
        # Join sets this flag on all ranks, and the end of the context cannot be detected.
        ddp = model()
        return ddp is None or ddp._join_config.enable

    rank, machines, store = communicator.rank, communicator.machines, communicator.store
    if communicator.ranks_per_voter > 1:
        groups = replicas(communicator, communicator.ranks_per_voter)
        return groups._replace(kind="voter", members=machines, member=rank, may_join=may_join)
    return Voters(rank, True, lambda: communicator.left, machines, store, "rank", may_join=may_join)


def _numbers(ranks: list[int]) -> str:
    if len(ranks) == 1:
        return f"rank {ranks[0]}"
    if ranks == list(range(ranks[0], ranks[-1] + 1)):
        return f"ranks {ranks[0]} to {ranks[-1]}"
    return f"ranks {', '.join(map(str, ranks))}"


def replicas(communicator: Communicator, shards: int, names: Sequence[int] = ()) -> Voters:
    """Returns voters of `shards` consecutive ranks each.

    `names` are the rank numbers to show in messages, if they differ from the communicator's.
    """
    names = names or range(communicator.size)
    machines = []
    for first in range(0, communicator.size, shards):
        several = communicator.machines[first : first + shards]
        hosts = ", ".join(dict.fromkeys(machine.host for machine in several))
        numbers = _numbers(list(names[first : first + shards]))
        machines.append(Machine(f"{numbers} on {hosts}", several[0].gpu if shards == 1 else ""))
    own, place = divmod(communicator.rank, shards)
    rows = range(len(machines))
    return Voters(own, place == 0, lambda: rows, tuple(machines), communicator.store, "replica")
