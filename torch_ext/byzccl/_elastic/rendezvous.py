# SPDX-License-Identifier: MIT
"""Elastic training: the rendezvous of a job's processes, and how a lost process rejoins."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import Store
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LRScheduler

from byzccl import _C
from byzccl._base.arguments import integer_of, type_name
from byzccl._base.timeouts import in_milliseconds
from byzccl._collectives import jobs
from byzccl._collectives.all_reduce import forget
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.reduction_sequence import ReductionSequence
from byzccl._elastic.rechecks import Rechecks
from byzccl._elastic.training_loop import Loop, Progress
from byzccl._elastic.transfer import Replica, State
from byzccl._messages import say
from byzccl._rules.rule import RuleLike
from byzccl._torch import c10d
from byzccl._torch import ddp as torch_ddp
from byzccl._torch.gloo import disconnect
from byzccl.ddp import Robust, robustify
from byzccl.errors import InvalidArgument
from byzccl.options import core_ranks_per_voter


def _keeps_statistics(module: torch.nn.Module) -> bool:
    return getattr(module, "track_running_stats", False) is True


class Rendezvous:
    """Forms the process group of a training job, at the start and whenever a process rejoins.

        rendezvous = byzccl.Rendezvous(store, rank, size)
        rendezvous.train(model, optimizer, take_step, steps)

    A restarted process runs the same program. A program with its own training loop calls join()
    instead. docs/guide/recovery.md has an example and the limits.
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
        """Does not wait for the other processes; train() and join() do.

        Args:
            store: shared by all processes of the job. It must outlive each of them.
            rank: this process's rank in the job. A restarted process keeps its rank.
            size: how many processes the job has, lost ones included; at most 256.
            timeout: how long one process may keep the others waiting. A rejoining process waits
                six times as long for the end of a step.
            least: the minimum size of a group. A group also always needs more than half of the
                job's processes. Pass the number that the rule needs, so that too few survivors wait
                for the lost processes.
        """
        if not isinstance(store, Store):
            raise InvalidArgument(f"store must be one of torch.distributed, got {type_name(store)}")
        torch_ddp.check_recovery()
        self.rank = integer_of(rank, "rank", 32)
        self.size = integer_of(size, "size", 32)
        self._timeout = in_milliseconds(timeout)
        least = integer_of(least, "least", 32)
        timeout_ms = self._timeout // timedelta(milliseconds=1)
        self._assembly = _C.Membership(store, self.rank, self.size, least, timeout_ms)
        self._excepthook = sys.excepthook
        self._communicators: weakref.WeakSet[Communicator] = weakref.WeakSet()

    @property
    def ranks(self) -> tuple[int, ...]:
        """The processes in the current group: `ranks[k]` is rank k of torch.distributed."""
        return tuple(self._assembly.ranks)

    @property
    def waiting(self) -> tuple[int, ...]:
        """The processes that wait to rejoin, in whole voters. Equal on all ranks after a step."""
        cores = [communicator._core for communicator in list(self._communicators)]  # None if closed
        waiting = {rank for core in cores if core for rank in core.waiting}
        return tuple(sorted(self._assembly.whole_voters(waiting)))

    def train(
        self,
        module: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        take_step: Callable[[DistributedDataParallel, torch.optim.Optimizer, int], object],
        steps: int,
        rule: RuleLike | None = None,
        *,
        step: int = 0,
        scheduler: LRScheduler | None = None,
        state: State | None = None,
        on_join: Callable[[Robust, int], object] | None = None,
        ddp_options: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        """Calls `take_step(ddp, optimizer, step)` for each step from `step` to `steps` - 1.

        It joins the other processes, wraps `module` in DDP and robustifies it. It does so again
        when a process fails or rejoins. `take_step` calls `optimizer.step()` at most once, and may
        use the collectives of torch.distributed. If a failure interrupts it before the optimizer's
        step, it is called again for the same step. Otherwise the step counts, and the rest of
        `take_step` is skipped.

        After a rejoin, the replicas are compared again after 1, 2, 4, ... steps and after the last
        one. If they differ, they are healed, and a warning says that state is missing.

        Args:
            step: how many steps `module` has taken, if it comes from a checkpoint.
            scheduler: a new learning rate scheduler. It is advanced to the job's step, and then
                after each step of the optimizer. Do not step it or load its state yourself.
            state: everything else that a step changes, as in join(), such as `{"scaler": scaler}`.
            on_join: called as `on_join(robust, step)` in each new group, before its first step.
                Build samplers and call byzccl.watch() there.
            ddp_options: keywords for DistributedDataParallel. `init_sync` and `broadcast_buffers`
                are False by default, because they would copy rank 0's values to all ranks.
            options: keywords for byzccl.ddp.robustify, except `survive`.

        Raises

        - InvalidArgument for `survive`, a scheduler that has been stepped, and ReduceLROnPlateau
        - InvalidArgument at the start or after the first step, for state that cannot be transferred
        - DriftError if replicas differ after a rejoin, and no majority agrees
        - any exception of the callbacks that is not a communication failure, unchanged
        - the last communication failure, if ten groups in a row fail without completing a step
        - TransportError, with `integrity`, on a process that two groups blame without a step in
          between; the others continue without it
        - the errors of join() and robustify
        """
        if "survive" in options:
            raise InvalidArgument(
                "train() takes no `survive`: it forms a new group after a failure"
            )
        steps, step = integer_of(steps, "steps"), integer_of(step, "step")
        defaults: dict[str, Any] = {"init_sync": False, "broadcast_buffers": False}
        is_shared = options.get("robust_buffers") or (ddp_options or {}).get("broadcast_buffers")
        if not is_shared and any(_keeps_statistics(part) for part in module.modules()):
            say("statistics-not-shared")

        def wrap() -> tuple[DistributedDataParallel, Robust]:
            ddp = DistributedDataParallel(module, **(defaults | dict(ddp_options or {})))
            robust = robustify(ddp, rule, **options)
            self._assembly.use_voters(robust.communicator.ranks_per_voter)
            return ddp, robust

        def join(step: int, expected: Sequence[int]) -> int:
            agreed = self._join(replica, step, (), expected, rechecks)
            replica.discard_step()
            return agreed

        # Until this process knows the size of a node, it proposes only groups of all processes.
        ranks_per_voter = core_ranks_per_voter(options.get("ranks_per_voter", 1))
        is_known = ranks_per_voter > 0 and self.size % ranks_per_voter == 0
        self._assembly.use_voters(ranks_per_voter if is_known else self.size)
        progress, replica = Progress(optimizer, scheduler), Replica(module, optimizer, state)
        rechecks = Rechecks(replica, steps)
        loop = Loop(self, optimizer, progress, take_step, on_join, wrap, rechecks.after_step)
        try:
            loop.run(join, step, steps)
        finally:
            rechecks.close()

    def join(
        self,
        module: torch.nn.Module,
        optimizer: torch.optim.Optimizer | None = None,
        step: int = 0,
        *,
        state: State | None = None,
    ) -> int:
        """Forms a group with the other processes, and takes over the state of the survivors.

        Call it at the start, when `waiting` is not empty after a step, and after a communication
        failure. It creates a new default group of torch.distributed, over Gloo, and closes the
        communicators of the old one, so build the model's DDP again. `step` counts the optimizer's
        steps so far.

        The survivors at the latest step vote on the parameters, the buffers, the optimizer's state
        and `state`, bit for bit, and every process gets the majority's values, as in
        check_replicas. Restarted processes vote only if no process has survived.

        `state` is an object with state_dict() and load_state_dict(), or a list or dict of them: a
        GradScaler, more optimizers or modules, or your own. It must be equal on all ranks. It may
        nest tensors, arrays, numbers, strings and None in the containers of torch's pytree.

        The first group has all processes. Later ones may lack some, but have more than half. They
        keep the voters whole that earlier communicators of the default group have used.

        Returns the step to continue with.

        Raises

        - InvalidArgument for state that holds anything else
        - TransportError if no such group can be formed: no process arrived for six timeouts, or
          for two before the first group
        - TransportError if two groups in a row blame this process while they compare their state
        - DriftError if no majority holds the same state or too few processes hold the latest step,
          and the other errors of check_replicas
        """
        step = integer_of(step, "step")
        communicators = list(self._communicators)  # The garbage collector may change that set.
        left = [rank for each in communicators for rank in each.left]
        return self._join(Replica(module, optimizer, state), step, left, self.waiting)

    def _join(
        self,
        replica: Replica,
        step: int,
        left: Sequence[int],
        expected: Sequence[int],
        rechecks: Rechecks | None = None,
    ) -> int:
        """Waits for the surviving ranks `left` and the processes `expected`.

        If `expected` is empty, it waits for all processes.
        """

        def enter(store: Store, rank: int, size: int, job: _C.Job, votes: bool) -> int:
            self._excepthook = sys.excepthook  # init_process_group wraps this hook on every call
            dist.init_process_group(
                "gloo", store=store, rank=rank, world_size=size, timeout=self._timeout
            )
            jobs.form(job, self.rank, self._assembly, self._communicators)
            # A store that hangs must not make this rank late for the others.
            self._newcomers = _C.Newcomers(job, self._timeout / 4 // timedelta(milliseconds=1))
            # A shard's owner or an unchecked relay could forge the majority's values.
            communicator = Communicator(
                algorithm="ring", timeout=self._timeout, integrity="checked"
            )
            is_kept = False
            try:
                agreed = replica.catch_up(ReductionSequence(communicator, votes), step)
                is_kept = rechecks is not None and rechecks.begin(communicator, agreed, votes)
                return agreed
            finally:
                if not is_kept:
                    communicator.close()

        def leave() -> None:
            if rechecks is not None:
                rechecks.close()
            self._leave()

        agreed = self._assembly.join(left, expected, step, leave, enter)
        if agreed < step - 1:  # One step is lost whenever only a few ranks have completed it.
            say("step-differs", process=self.rank, own=step, agreed=agreed)
        return agreed

    def _returned(self) -> list[int]:
        """Returns the processes that want to join. It is a collective, unless the group is full."""
        if len(self.ranks) == self.size:
            return []
        seen = self._newcomers.look(range(len(self.ranks)))
        dist.all_reduce(seen, dist.ReduceOp.MAX)
        waiting = {rank for rank, calls in enumerate(seen.tolist()) if calls}
        return sorted(self._assembly.whole_voters(waiting))

    def _leave(self) -> None:
        """Closes this process's communicators and connections, and destroys the old group."""
        for communicator in list(self._communicators):
            communicator.close()
        self._communicators.clear()
        if dist.is_initialized():
            forget()
            for group in c10d.all_groups():
                disconnect(group)
            dist.destroy_process_group()
            sys.excepthook = self._excepthook
        # A restarted process would otherwise look for the others under another name.
        c10d.restart_group_names()
