# SPDX-License-Identifier: MIT
"""Robust gradients among the replica groups of torchft."""

from __future__ import annotations

import torch
from torch._C._distributed_c10d import AllgatherOptions, AllreduceOptions, ReduceOp, Work

from byzccl.errors import InvalidArgument
from byzccl.integrations import needs
from byzccl.local import aggregate
from byzccl.rule import RuleLike, core_rule

with needs("torchft"):
    from torchft.manager import Manager
    from torchft.process_group import ProcessGroupWrapper
    from torchft.work import _DummyWork


class RobustProcessGroup(ProcessGroupWrapper):
    """A Manager's process group whose floating-point sums are n times the robust aggregate.

    Each replica group that participates in the step has one vote. Recovering and spare replica
    groups do not vote. Every rank gathers all votes and computes the same aggregate locally.
    Communication failures are left to torchft.
    """

    def __init__(self, manager: Manager, rule: RuleLike) -> None:
        super().__init__(pg=manager._pg)
        self._manager = manager
        self._rule = core_rule(rule).text

    def allreduce(self, tensors: list[torch.Tensor], opts: AllreduceOptions | ReduceOp) -> Work:
        operation: object = opts if isinstance(opts, ReduceOp) else opts.reduceOp
        if operation != ReduceOp.SUM or not all(t.is_floating_point() for t in tensors):
            work: Work = super().allreduce(tensors, opts)
            return work
        for tensor in tensors:
            # The Manager divides by this number, regardless of how many groups voted.
            tensor.copy_(self._aggregate(tensor) * self._manager.num_participants())
        done: Work = _DummyWork(tensors)
        return done

    def _aggregate(self, gradient: torch.Tensor) -> torch.Tensor:
        counts = gradient.new_full((1,), float(self._manager.is_participating()))
        row = torch.cat([gradient.flatten(), counts])
        rows = [torch.empty_like(row) for _ in range(self.size())]
        self.allgather([rows], [row], AllgatherOptions()).wait()
        votes = torch.stack([row[:-1] for row in rows if row[-1] == 1])
        return aggregate(votes, self._rule).view_as(gradient)

    def errored(self) -> Exception | None:
        error: Exception | None = self.parent.errored()
        return error


def robustify(manager: Manager, rule: RuleLike = "guarded_mean(f=1)") -> None:
    """Makes `manager` reduce gradients with `rule`. Call it before the manager's first step.

        manager = Manager(pg=ProcessGroupGloo(), min_replica_size=4, use_async_quorum=False, ...)
        robustify(manager, "mda(f=1)")
        model = DistributedDataParallel(manager, net, bucket_cap_mb=4096)

    The rule selects separately in each bucket. If one bucket holds the whole model, it selects over
    the whole gradient.

    Raises InvalidArgument if the Manager has an asynchronous quorum and copies the model of one
    replica group to the others in the first step: that step would have a single vote.
    """
    if manager._use_async_quorum and manager._init_sync:
        raise InvalidArgument(
            "the first step of this Manager has one participant, too few for a rule: give it "
            "use_async_quorum=False, or init_sync=False if all replica groups start alike"
        )
    manager._pg = RobustProcessGroup(manager, rule)
