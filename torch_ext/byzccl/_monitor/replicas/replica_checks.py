# SPDX-License-Identifier: MIT
"""Compares replicas, either on request or every few steps of a robustified model."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl._base.arguments import count_of, group_of, is_no_member, type_name, warn_of_no_member
from byzccl._base.timeouts import Timeout
from byzccl._collectives.all_reduce import communicator_of
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.reduction_sequence import ReductionSequence
from byzccl._messages import record_failure
from byzccl._monitor.replicas import drift
from byzccl._monitor.replicas.replica_parts import Part, parts_of
from byzccl._torch import ddp as torch_ddp
from byzccl.errors import Drift, Error, InvalidArgument
from byzccl.options import CommunicatorOptions


def check_replicas(
    module: torch.nn.Module,
    optimizer: torch.optim.Optimizer | None = None,
    group: dist.ProcessGroup | None = None,
    heal: bool = True,
    *,
    timeout: Timeout = None,
) -> tuple[Drift, ...]:
    """Compares the replicas of `module` on all ranks of `group`, bit for bit, and heals them.

    The check covers the module's parameters and buffers, and the tensors and numbers in the state
    and the parameter groups of `optimizer`, such as the learning rate. The ranks compare one
    checksum over all of them, and one per tensor if those differ. docs/guide/bad_devices.md says
    what that can miss, and what a malicious rank can do.

    Returns the replicas that differed from the majority; they now hold the majority's values.
    Buffers on which no majority agrees are left unchanged, because each rank may have its own
    running statistics.

    Call it on every rank, between steps. The first call with a group and a timeout creates a
    communicator, as with all_reduce. A rank outside the group gets a warning and ().

    Raises on every rank

    - DriftError if no majority agrees, or there is something to heal and `heal` is False
    - MismatchError if the ranks' tensors differ in name, shape or dtype
    - TransportError if a rank is lost: it is blamed once `timeout` has passed
    - InvalidArgument if a tensor is not dense (other ranks get a MismatchError)

    Args:
        group: the ranks whose replicas should be equal; None for the default group. For a DTensor
            each rank compares its local shard, so pass the group that replicates it.
        timeout: as in all_reduce.
    """
    if is_no_member(group):
        warn_of_no_member("byzccl.check_replicas")
        return ()
    member = group_of(group)
    if not isinstance(module, torch.nn.Module):
        raise InvalidArgument(f"module must be a torch.nn.Module, got {type_name(module)}")
    ignored: Collection[str] = ()
    split: dict[str, torch.Tensor] = {}
    if isinstance(module, DistributedDataParallel):
        ignored, split = module.parameters_to_ignore, _split_parameters(module)
        module = module.module
    first = next(chain(module.parameters(), split.values()), torch.empty(0, device="cpu"))
    # A shard's owner or an unchecked relay could forge the majority's values.
    options = CommunicatorOptions(
        algorithm="ring", timeout=timeout, integrity="checked", max_channels=1
    )
    communicator = communicator_of(member, first.device, options)
    return _check(module, split, ignored, optimizer, heal, ReductionSequence(communicator))


def _split_parameters(model: DistributedDataParallel) -> dict[str, torch.Tensor]:
    """Returns the tensor-parallel parameters, by name for as long as they have one.

    torch removes them from the module in its first forward pass.
    """
    names = {id(parameter): name for name, parameter in model.module.named_parameters()}
    return {
        names.get(id(parameter), f"tensor-parallel parameter {i}"): parameter
        for i, parameter in enumerate(torch_ddp.parameters(model))
        if torch_ddp.sharding_of(parameter)
    }


@torch.no_grad()
def _check(
    module: torch.nn.Module,
    split: dict[str, torch.Tensor],
    ignored: Collection[str],
    optimizer: torch.optim.Optimizer | None,
    heal: bool,
    exchanges: ReductionSequence,
) -> tuple[Drift, ...]:
    with exchanges.communicator._given():
        parts = [Part(name, parameter.detach()) for name, parameter in split.items()]
        parts += parts_of(module, optimizer, {*ignored, *split})
    try:
        return drift.check(exchanges, parts, heal)
    except Error as error:
        record_failure(error, exchanges.communicator._job_ranks)
        raise


class _InACopy:
    """A forward pre-hook in models that release 0.2.0 pickled."""

    def __call__(self, model: DistributedDataParallel, inputs: object) -> None:
        pass


def per_rank_communicator(communicator: Communicator, group: dist.ProcessGroup) -> Communicator:
    """Returns a communicator of `group` in which each rank votes: this one, or else a new one.

    Raises InvalidArgument if there are more ranks than a rule takes, or if voters survive losses.
    """
    _C.check_training(has_subgroups=communicator._subgroups > 1, checks_ranks=True)
    if communicator.ranks_per_voter == communicator._options.parts == 1:
        return communicator
    _C.check_training(survives=communicator.survives, checks_ranks_of_voters=True)
    if group.size() > _C.most_vectors:
        raise InvalidArgument(
            "robust_buffers and check_replicas compare single ranks, not voters, and take at most "
            f"{_C.most_vectors} ranks, got {group.size()}"
        )
    options = replace(communicator._options, ranks_per_voter=1, parts=1, max_channels=1)
    options = replace(options, planned=bool(options.planned))  # A rank may stay out of a median.
    return Communicator(group, device=communicator.device, **vars(options))


@dataclass
class _Schedule:
    """A check that repeats after every few gradient reductions."""

    every: int
    run: Callable[[ReductionSequence], tuple[Drift, ...]]
    due: int
    last: tuple[int, ReductionSequence] | None = None
    """The newest check, with the number of reductions that had begun before it."""


class Replicas:
    """The replicas of one robustified DDP, compared over the communicator of its gradients.

    With several ranks per voter, a second communicator compares them.
    """

    def __init__(
        self, model: DistributedDataParallel, communicator: Communicator, hook: _C.ReducerHook
    ) -> None:
        self.model = weakref.ref(model)
        self.communicator = communicator
        self._hook = hook
        self._split = _split_parameters(model)
        self._schedule: _Schedule | None = None

    def check(
        self, optimizer: torch.optim.Optimizer | None, every: int | None, heal: bool
    ) -> tuple[Drift, ...]:
        """Implements Robust.check_replicas."""
        model = self.model()
        if model is None:
            raise Error("the model whose replicas were to be checked is gone")
        self.communicator = per_rank_communicator(self.communicator, model.process_group)
        with self.communicator._given():
            steps = None if every is None else count_of(every, "every")
        ignored = model.parameters_to_ignore
        run = partial(_check, model.module, self._split, ignored, optimizer, heal)
        drifts = run(ReductionSequence(self.communicator))
        if steps is not None:
            self._schedule = _Schedule(steps, run, self._hook.begun + steps) if steps else None
        return drifts

    def is_scheduled(self) -> bool:
        return self._schedule is not None

    def check_if_due(self, model: DistributedDataParallel) -> tuple[Drift, ...]:
        """Runs the periodic check if it is due. Called before each forward pass.

        It is due on all ranks before the same pass: the next one that leads to a reduction. A
        signal handler may interrupt it between any two lines. The check then resumes when the
        forward pass is repeated.
        """
        if (schedule := self._schedule) is None:
            return ()
        begun = self._hook.begun
        reduces = torch.is_grad_enabled() and model.require_backward_grad_sync
        # Under Join, ranks that have joined take no steps, and the end of the context cannot be
        # detected.
        if begun < schedule.due or not reduces or torch_ddp.may_join(model):
            return ()
        if schedule.last is None or schedule.last[0] != begun:
            schedule.last = (begun, ReductionSequence(self.communicator))
        try:
            drifts = schedule.run(schedule.last[1])
        except Error:  # all ranks raise it, so none resumes this check
            schedule.due = begun + schedule.every
            raise
        schedule.due = begun + schedule.every
        return drifts
