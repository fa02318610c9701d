# SPDX-License-Identifier: MIT
"""HSDP: the gradient of each replica is one vote, though its shards are on several ranks.

FSDP averages over the ranks within a replica. The rule replaces its second average, the one across
replicas.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp

from byzccl._base.operands import as_real
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.pending import Exchange, Pending
from byzccl._messages import say
from byzccl._torch.autograd import at_end_of_backward
from byzccl._torch.fsdp_groups import ParameterGroup
from byzccl.errors import InvalidArgument
from byzccl.fsdp._held_gradient import HeldGradient, why_not_hold
from byzccl.fsdp._non_finite import GroupGradients, Isolation
from byzccl.fsdp._selections import Selections
from byzccl.fsdp._tensor_parallel import TensorParallel


class Unreduced(dist.ProcessGroup):
    """Replaces FSDP's process group across replicas, so that each replica keeps its gradient."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        super().__init__(group.rank(), group.size())
        self.was_called = False

    def allreduce(  # type: ignore[override]
        self, tensors: list[torch.Tensor], options: Any = None
    ) -> None:
        """Sends nothing. For SUM it scales the tensors as if all replicas' gradients were equal."""
        self.was_called = True
        if options.reduceOp == ReduceOp.SUM:
            for tensor in tensors:
                tensor.mul_(self.size())


def _keeps_launch_order(gradient: torch.Tensor) -> bool:
    """FSDP's collectives overlap the exchange, and NCCL needs one launch order on all ranks."""
    return gradient.is_cuda


class Replicas:
    """The all-reduce hook that applies the rule across replicas."""

    def __init__(
        self,
        communicator: Communicator,
        selections: Selections,
        isolation: Isolation,
        split: TensorParallel | None = None,
    ) -> None:
        self._communicator = communicator
        self._split = split
        self._selections = selections
        self._isolation = isolation
        self._described: list[tuple[GroupGradients, torch.Tensor]] = []
        """The buffers of `_reduced`, in a step that looks for gradients that are not finite."""
        self._exchange: Exchange | None = None
        self._reduced: list[HeldGradient] = []
        self._copies: list[torch.Tensor] = []
        """Copies of the sent gradients, in steps in which the watch measures distances."""
        self._reasons: set[str] = set()
        """These reasons for selecting by parameter group have been logged."""
        self._has_warned_of_bypass = False

    def reduce(self, group: ParameterGroup, buffer: torch.Tensor) -> None:
        """Queues the gradient for the selection at the end of the backward pass.

        If the gradient is needed earlier, the rule selects for it separately, right here.
        """
        self._warn_if_bypassed(group)
        if buffer.is_cuda:
            # Up to torch 2.14 FSDP may free the buffer while this stream still reads it, and the
            # next reduction would overwrite it.
            buffer.record_stream(torch.cuda.current_stream(buffer.device))
        self._selections.begin(buffer)
        packing = None if self._split is None else self._split.packings[group]
        reason = why_not_hold(group)
        gradients = self._isolation.take(group, buffer)
        if not reason:
            self._complete_last()
            if gradients is not None:
                self._described.append((gradients, buffer))
            self._reduced.append(HeldGradient(group, buffer, packing))
            at_end_of_backward(self._finish)
        else:
            if reason not in self._reasons:
                self._reasons.add(reason)
                say("separate-selections", group=repr(group.name), reason=reason)
            self._finish()
            aside = None if gradients is None else self._isolation.set_aside([(gradients, buffer)])
            sent = buffer if packing is None else packing.pack(buffer)[0]
            wait = self._selections.start(group.name, self._communicator, sent)
            if wait() and packing is not None:
                packing.unpack(sent, buffer)
            if gradients is not None:
                self._isolation.restore(aside, gradients.split(buffer))

    def _warn_if_bypassed(self, group: ParameterGroup) -> None:
        """A custom all-reduce that ignores FSDP's process group leaves the rule only its mean."""
        if not isinstance(unreduced := group.replicate_group, Unreduced):
            return
        was_called, unreduced.was_called = unreduced.was_called, False
        if not was_called and not self._has_warned_of_bypass:
            self._has_warned_of_bypass = True
            say("unguarded-all-reduce", module=group.name)

    def _complete_last(self) -> None:
        """Sends the most recently reduced gradient, unless it must wait for the ranks' vote."""
        if self._reduced:
            self._reduced[-1].complete()
            if not self._isolation.core.is_on:
                self._send(self._reduced[-1])

    def _send_rest(self) -> torch.Tensor | None:
        """Returns the result of Isolation.set_aside(), which covers all groups."""
        self._complete_last()
        if not self._isolation.core.is_on:
            return None
        is_described = len(self._described) == len(self._reduced)
        aside = self._isolation.set_aside(self._described) if is_described else None
        for each in self._reduced:
            self._send(each)
        return aside

    def _send(self, held: HeldGradient) -> None:
        """Adds a gradient to the exchange, which starts to send it."""
        if self._exchange is None:
            selections = self._selections
            self._exchange = self._communicator._begin(selections.rule, selections.ballot())
        gradient = held.vote()
        if self._selections.watched.measuring() is not None:
            self._copies.append(gradient.clone())
        if _keeps_launch_order(gradient):
            self._exchange._core.add_in_call_order(as_real(gradient))
        else:
            self._exchange.add(gradient)

    def _measure(self, copies: list[torch.Tensor], rule: str) -> Pending:
        exchange = self._communicator._begin(rule, self._selections.measuring_ballot())
        for copy in copies:
            exchange.add(copy)
        return exchange.finish()

    @torch.no_grad()
    def _finish(self) -> None:
        """Completes the exchange in flight, if there is one, and writes back the gradients."""
        if not self._reduced:
            return
        try:
            aside = self._send_rest()
        finally:
            self._described = []
            exchange, self._exchange = self._exchange, None
            reduced, self._reduced = self._reduced, []
            copies, self._copies = self._copies, []
        assert exchange is not None
        measure = partial(self._measure, copies)
        if not self._selections.select(self._selections.name, exchange.finish, measure):
            return
        for each in reduced:
            each.land()
        if aside is not None:
            self._isolation.restore(aside, [x for each in reduced for x in each.results()])
        for each in reversed(reduced):  # a group may be reduced twice
            each.accumulate()

    def forget(self) -> None:
        """Drops the state that an unfinished backward pass has left. Called before each step."""
        self._exchange, self._reduced, self._copies = None, [], []
        self._described = []


def in_shard_order(ranks: torch.Tensor, like: ParameterGroup) -> torch.Tensor:
    """Returns `ranks` [replicas, shards] with each row in the order of the shards of `like`."""
    own = like.shard_ranks
    # A rank's shard is its rank in the process group, and torch usually sorts a group's ranks.
    rows = ranks.sort().values if own == sorted(own) else ranks
    if own not in rows.tolist():
        raise InvalidArgument(
            f"a replica lies on ranks {own}, but the mesh has replicas on {ranks.tolist()}"
        )
    return rows
