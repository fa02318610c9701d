# SPDX-License-Identifier: MIT
"""The processes of a training job: where they meet, and how a lost one comes back."""

from __future__ import annotations

import sys
import weakref
from datetime import timedelta

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Store

from byzccl import _C, jobs
from byzccl.arguments import group_of, integer_of, type_name
from byzccl.collectives import forget
from byzccl.communicator import Communicator
from byzccl.errors import InvalidArgument
from byzccl.joining import catch_up
from byzccl.timeouts import in_milliseconds


class Rendezvous:
    """Where the processes of a training job meet: at first, and whenever a lost one is back.

        rendezvous = byzccl.Rendezvous(store, rank, size)
        while step < steps:
            step = rendezvous.join(model, optimizer, step)
            ddp = DistributedDataParallel(model, broadcast_buffers=False, init_sync=False)
            byzccl.robustify(ddp, "krum(f=1)", survive=True)
            while step < steps and not rendezvous.waiting:
                ...  # one step
                step += 1

    A process that is started anew does the same. docs/guide/recovering.md has the whole program,
    and the limits.
    """

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        timeout: timedelta | float = timedelta(minutes=5),
        *,
        least: int = 1,
    ) -> None:
        """Waits for nobody yet.

        Args:
            store: shared by all processes of the job. It must outlive each of them.
            rank: the number of this process in the job. It keeps it when it is started anew.
            size: how many processes the job has, lost ones included.
            timeout: how long one process may keep the others waiting. One that comes back waits
                twice as long for the end of a step.
            least: no group is formed of fewer processes, and never one of half of them or fewer.
                Give the number that the rule needs, and the others wait for lost ones when they
                are too few.
        """
        if not isinstance(store, Store):
            raise InvalidArgument(f"store must be one of torch.distributed, got {type_name(store)}")
        self.rank = integer_of(rank, "rank", 32)
        self.size = integer_of(size, "size", 32)
        self._timeout = in_milliseconds(timeout)
        least, timeout_ms = (
            integer_of(least, "least", 32),
            self._timeout // timedelta(milliseconds=1),
        )
        self._assembly = _C.Assembly(store, self.rank, self.size, least, timeout_ms)
        self._excepthook = sys.excepthook
        self._communicators: weakref.WeakSet[Communicator] = weakref.WeakSet()

    @property
    def ranks(self) -> tuple[int, ...]:
        """The processes in the present group: `ranks[k]` is rank k of torch.distributed."""
        return tuple(self._assembly.ranks)

    @property
    def waiting(self) -> tuple[int, ...]:
        """The processes that are back and want to join. The same on all ranks after each step."""
        cores = [communicator._core for communicator in self._communicators]  # None: closed
        return tuple(sorted({rank for core in cores if core for rank in core.waiting}))

    def join(
        self,
        module: torch.nn.Module,
        optimizer: torch.optim.Optimizer | None = None,
        step: int = 0,
    ) -> int:
        """Forms a group with the other processes, and takes over what most of them hold.

        Call it at the start, when `waiting` is not empty after a step, and when a step has failed
        with a RuntimeError other than SuspectError. It makes a new default group of
        torch.distributed, over Gloo, and ends what used the old one: build the model's DDP anew.
        Parameters, buffers, the optimizer's state and the step are compared bit for bit; whoever
        differs gets those of the majority, as in check_replicas.

        The first group has all processes. Later ones may lack some, but have more than half.

        Returns the step to go on with.

        Raises

        - TransportError if no such group can be formed: nobody came for twice the timeout
        - DriftError if no majority holds the same, and the other errors of check_replicas
        """
        step = integer_of(step, "step")

        def enter(store: Store, rank: int, size: int, job: _C.Job) -> int:
            self._excepthook = sys.excepthook  # torch wraps it each time
            dist.init_process_group(
                "gloo", store=store, rank=rank, world_size=size, timeout=self._timeout
            )
            jobs.form(group_of(None), job, self._communicators)
            return self._catch_up(module, optimizer, step)

        left = [rank for each in self._communicators for rank in each.left]
        return self._assembly.join(left, self.waiting, self._leave, enter)

    def _catch_up(
        self, module: torch.nn.Module, optimizer: torch.optim.Optimizer | None, step: int
    ) -> int:
        # The owner of a shard, or a relay that nobody checks, could forge what most ranks hold.
        communicator = Communicator(algorithm="ring", timeout=self._timeout, integrity="checked")
        try:
            return catch_up(communicator, module, optimizer, step)
        finally:
            communicator.close()

    def _leave(self) -> None:
        """Ends what this process has in the old group."""
        for communicator in list(self._communicators):
            communicator.close()
        self._communicators.clear()
        if dist.is_initialized():
            forget()
            dist.destroy_process_group()
            sys.excepthook = self._excepthook
