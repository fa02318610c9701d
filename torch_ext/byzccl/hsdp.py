# SPDX-License-Identifier: MIT
"""HSDP: the gradient of each replica is one vote, though its shards lie on several ranks.

FSDP takes the mean over the ranks of a replica. Over the replicas it would take the mean as well;
here the rule stands in its place.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp

from byzccl import launch_order
from byzccl.communicator import Communicator
from byzccl.errors import InvalidArgument
from byzccl.fsdp_groups import ParameterGroup
from byzccl.options import CommunicatorOptions
from byzccl.pending import Exchange, Pending
from byzccl.selections import Selections, at_end_of_backward, is_in_backward


class Unreduced(dist.ProcessGroup):
    """In place of the group over which FSDP takes the mean of the replicas: each keeps its own."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        super().__init__(group.rank(), group.size())  # type: ignore[call-arg]

    def allreduce(  # type: ignore[override]
        self, tensors: list[torch.Tensor], options: Any = None
    ) -> None:
        """A sum becomes as large as if all gradients were equal."""
        if options.reduceOp == ReduceOp.SUM:
            for tensor in tensors:
                tensor.mul_(self.size())


class _Reduced:
    """The gradient of one parameter group, from FSDP's reduction until the rule has selected."""

    def __init__(self, group: ParameterGroup, buffer: torch.Tensor) -> None:
        self.buffer = buffer
        """[d] What FSDP has reduced, and makes the gradients of."""
        self._stream = torch.cuda.current_stream(buffer.device) if buffer.is_cuda else None
        self._parameters = group.parameters
        # Gradients of earlier backward passes are no part of this one's vote.
        self._earlier = [parameter.grad for parameter in self._parameters]
        for parameter in self._parameters:
            parameter.grad = None
        self._new: list[Any] = []

    def complete(self) -> torch.Tensor:
        """FSDP has made the gradients, and the current stream goes on behind that."""
        if self._stream is not None:
            torch.cuda.current_stream(self.buffer.device).wait_stream(self._stream)
        self._new = [parameter.grad for parameter in self._parameters]
        return self.buffer

    def land(self) -> None:
        """The buffer has the aggregate: so will the gradients, if they are not parts of it."""
        for gradient in self._new:
            if gradient is None:
                continue
            local = gradient.to_local()
            if local.untyped_storage().data_ptr() != self.buffer.untyped_storage().data_ptr():
                # FSDP has converted the buffer as a whole.
                where = (local.size(), local.stride(), local.storage_offset())
                local.copy_(self.buffer.as_strided(*where))

    def accumulate(self) -> None:
        """Adds the gradients to what there was before."""
        for parameter, earlier, new in zip(self._parameters, self._earlier, self._new, strict=True):
            if earlier is not None:
                if new is not None:
                    earlier.to_local().add_(new.to_local())
                parameter.grad = earlier


def _can_wait(group: ParameterGroup) -> bool:
    """Whether nobody reads the gradient before the backward pass is over."""
    if not is_in_backward() or group.is_offloaded:
        return False
    if group.device.type == "cuda" and launch_order.serial():
        return False  # FSDP's all-gathers would run beside it, in another order on each rank
    hooked = any(getattr(p, "_post_accumulate_grad_hooks", None) for p in group.parameters)
    return not hooked and len({p.dtype for p in group.parameters}) == 1


class Replicas:
    """FSDP's all-reduce hook."""

    def __init__(self, communicator: Communicator, selections: Selections) -> None:
        self._communicator = communicator
        self._selections = selections
        self._exchange: Exchange | None = None
        self._reduced: list[_Reduced] = []
        self._copies: list[torch.Tensor] = []
        """Of the gradients that were sent, in a step whose distances a watch wants."""

    def reduce(self, group: ParameterGroup, buffer: torch.Tensor) -> None:
        """The rule selects once a backward pass; here, if the gradient cannot wait for its end."""
        if buffer.is_cuda:
            # Up to torch 2.14 FSDP may let go of the buffer while this stream still reads it, and
            # the next reduction would write over it.
            buffer.record_stream(torch.cuda.current_stream(buffer.device))
        self._selections.begin(buffer)
        if _can_wait(group):
            self._send()
            self._reduced.append(_Reduced(group, buffer))
            at_end_of_backward(self._finish)
        else:
            self._finish()
            self._copy(buffer)
            ballot = self._selections.ballot()
            self._select(
                group.name, lambda rule: self._communicator._all_reduce(buffer, rule, None, ballot)
            )

    def _send(self) -> None:
        """The gradient that was reduced last travels from now on."""
        if not self._reduced:
            return
        if self._exchange is None:
            selections = self._selections
            self._exchange = self._communicator._begin(selections.rule, selections.ballot())
        gradient = self._reduced[-1].complete()
        self._copy(gradient)
        self._exchange.add(gradient)

    def _copy(self, gradient: torch.Tensor) -> None:
        if self._selections.watched.measuring() is not None:
            self._copies.append(gradient.clone())

    def _select(self, name: str, start: Callable[[str], Pending]) -> bool:
        try:
            return self._selections.select(name, start, self._measure)
        finally:
            self._copies = []  # also of a selection that failed: the next one has its own

    def _measure(self, rule: str) -> Pending:
        exchange = self._communicator.begin(rule)
        for copy in self._copies:
            exchange.add(copy)
        return exchange.finish()

    @torch.no_grad()
    def _finish(self) -> None:
        """A no-op when nothing is under way."""
        if not self._reduced:
            return
        try:
            self._send()
        finally:
            exchange, self._exchange = self._exchange, None
            reduced, self._reduced = self._reduced, []
        assert exchange is not None
        if not self._select("", lambda _: exchange.finish()):
            return
        for each in reduced:
            each.land()
        for each in reversed(reduced):  # a group may be reduced twice
            each.accumulate()

    def forget(self, *_: object) -> None:
        """Before a forward pass: what is still here is of a backward pass that did not end."""
        if not is_in_backward():
            self._exchange, self._reduced, self._copies = None, [], []


def communicator_of(
    ranks: torch.Tensor, like: ParameterGroup, options: CommunicatorOptions
) -> Communicator:
    """Over all ranks [replicas, shards], for the gradients of groups such as `like`."""
    shards = like.shard_group
    if shards is not None:
        own = dist.get_process_group_ranks(shards)
        if own not in ranks.tolist():
            raise InvalidArgument(
                f"a replica lies on ranks {own}, but the mesh has replicas on {ranks.tolist()}"
            )
    everybody = ranks.flatten().tolist()
    if everybody != sorted(everybody):
        raise InvalidArgument(f"the mesh must have its ranks in ascending order, got {everybody}")
    group = dist.group.WORLD
    if everybody != list(range(dist.get_world_size())):
        group = dist.new_group(everybody, backend="gloo", use_local_synchronization=True)
    own_group = like.replicate_group if shards is None else shards
    assert own_group is not None
    return Communicator(group, device=like.device, **vars(options._for_group(own_group)))
