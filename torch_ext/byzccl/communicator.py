# SPDX-License-Identifier: MIT
"""A rank's end of a group that reduces by robust rules."""

from __future__ import annotations

import atexit
import contextlib
import itertools
import os
import weakref
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from typing import NoReturn

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore
from torch.distributed import distributed_c10d as c10d

from byzccl import _C, _compatibility
from byzccl._distributed import injection, launch_order
from byzccl._distributed.store_host import store_host_of
from byzccl._inputs.arguments import (
    contiguous,
    group_of,
    integer_of,
    optional_tensor_of,
    tensor_of,
    words_of,
)
from byzccl._inputs.timeouts import Timeout, resolve
from byzccl.errors import Error, InvalidArgument, TransportError
from byzccl.machine import Machine, this_machine, with_index
from byzccl.options import (
    CommunicatorOptions,
    RanksPerVoter,
    StepOptions,
    collect,
    core_ranks_per_voter,
)
from byzccl.pending import Exchange, Pending, check_process
from byzccl.rule import RuleLike, core_rule

# One count per group: its ranks create their communicators in the same order, so equal counts meet
# in the store. Not per name: a rank that was replaced has not seen the earlier groups of that name.
_count: weakref.WeakKeyDictionary[dist.ProcessGroup, Iterator[int]] = weakref.WeakKeyDictionary()


class Communicator:
    """Robust collectives over a group of torch.distributed, whatever its backend is.

    It has a Gloo backend of its own, so it never disturbs the group's; on a CUDA device tensors
    travel over an NCCL communicator of its own. All ranks of the group must create their
    communicators in the same order. After a TransportError it cannot be used again; make a new one.

    Tensors are dense, on `device`, in float32, float16, bfloat16 or float64. On a CUDA device a
    call takes its tensors in the order of torch's current stream. wait() orders the current stream
    after the result, and does not wait for the device, except with `integrity`.

    Threads may share a communicator, but must keep the calls in the same order on all ranks.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        algorithm: str = CommunicatorOptions.algorithm,
        timeout: Timeout = CommunicatorOptions.timeout,
        chunk_bytes: int | None = CommunicatorOptions.chunk_bytes,
        *,
        device: torch.device | str = "cpu",
        fused: str = CommunicatorOptions.fused,
        parts: int = CommunicatorOptions.parts,
        integrity: str = CommunicatorOptions.integrity,
        audit_rate: float | None = CommunicatorOptions.audit_rate,
        sketch_seed: int | None = CommunicatorOptions.sketch_seed,
        ranks_per_voter: RanksPerVoter = CommunicatorOptions.ranks_per_voter,
        delay_ms: int = 0,
        deceit: str = "none",
    ) -> None:
        """Meets the other ranks. byzccl.options.CommunicatorOptions describes the other arguments.

        Args:
            group: None for the default one; the caller must be a member.
            device: where the tensors are: on the CPU for all ranks, or on a CUDA device for each
                rank.
            delay_ms: deprecated; use byzccl.attack.inject.
            deceit: deprecated; use byzccl.attack.inject.
        """
        options = collect(CommunicatorOptions, locals())
        group = group_of(group)
        timeout = resolve(options.timeout, group)
        with _compatibility.injecting(delay_ms=delay_ms, deceit=deceit):
            faults = injection.current()
        count = next(_count.setdefault(group, itertools.count()))
        store = PrefixStore(
            f"byzccl/{group.group_name}/{count}", c10d._get_process_group_store(group)
        )
        rank, size = self._renumber(dist.get_rank(group)), dist.get_world_size(group)
        self.device = with_index(torch.device(device))
        if self.device.type == "cuda":
            launch_order.warn()
        met = _C.meet(
            store,
            rank,
            size,
            timeout // timedelta(milliseconds=1),
            self.device,
            store_host=self._renumber(store_host_of(group)),
            machine=this_machine(self.device).text,
            ranks_per_voter=core_ranks_per_voter(options.ranks_per_voter),
            global_rank=dist.get_rank(),
        )
        self.rank = rank
        self.size = size
        self.algorithm = options.algorithm
        self.ranks_per_voter = met[3]
        """How many consecutive ranks vote as one. For "node" it is the number that was found."""
        self._options = replace(options, timeout=timeout, ranks_per_voter=self.ranks_per_voter)
        self.machines = tuple(map(Machine.parse, met[2]))
        """Where each rank runs."""
        self.store = store
        """Shared by these ranks alone."""
        self._core: _C.Communicator | None = _C.Communicator(
            met,
            store,
            self._options._core(),
            _C.Wire(faults.delay_ms, faults.deceit, faults.before_message),
            self.device,
        )
        self._left = tuple(range(size))
        self.survives = False
        self.failure: TransportError | None = None
        """The TransportError that ended it, once a wait() has raised it."""
        self._maker = os.getpid()
        _alive.add(self)

    def _renumber(self, rank: int) -> int:
        """The rank here of a rank of the group. HSDP numbers ranks by their place in the mesh."""
        return rank

    def all_reduce(
        self,
        tensor: torch.Tensor,
        rule: RuleLike,
        previous: torch.Tensor | None = None,
        *,
        weights: float | None = StepOptions.weights,
        participating: bool = StepOptions.participating,
        weight_cap: float = StepOptions.weight_cap,
        enforce: bool = StepOptions.enforce,
    ) -> Pending:
        """Replaces `tensor` by all ranks' aggregate, with the same bits on every rank.

        `previous` is for centered_clipping only: its output of the step before, the same on all
        ranks, in memory of its own. Do not change it until the reduction is done.
        byzccl.options.StepOptions describes the keywords.
        """
        with self._given():
            ballot = collect(StepOptions, locals())._ballot()
        return self._all_reduce(tensor, rule, previous, ballot)

    def _all_reduce(
        self, tensor: torch.Tensor, rule: RuleLike, previous: torch.Tensor | None, ballot: _C.Ballot
    ) -> Pending:
        with self._given():
            core = core_rule(rule)
            target = tensor_of(tensor, "tensor").detach()
            before = optional_tensor_of(previous, "previous")
        with self._preparing():
            flat = contiguous(target)
            before = None if before is None else contiguous(before.detach())
        return Pending(self._open().all_reduce(flat, core, before, ballot), self, target, flat)

    def reduce(self, tensor: torch.Tensor, rule: RuleLike, dst: int) -> Pending:
        """Replaces `tensor` by the aggregate on rank `dst` of the group; others keep theirs."""
        with self._given():
            core, root = core_rule(rule), integer_of(dst, "dst", 32)
            target = tensor_of(tensor, "tensor").detach()
        with self._preparing():
            flat = contiguous(target)
        return Pending(self._open().reduce(flat, core, root), self, target, flat)

    def reduce_scatter(
        self,
        output: torch.Tensor,
        input: torch.Tensor,
        rule: RuleLike,
        *,
        weights: float | None = StepOptions.weights,
        participating: bool = StepOptions.participating,
        weight_cap: float = StepOptions.weight_cap,
        enforce: bool = StepOptions.enforce,
    ) -> Pending:
        """Writes this rank's part of the aggregate of the inputs [d] to `output` [d / n].

        The keywords are those of all_reduce().
        """
        with self._given():
            ballot = collect(StepOptions, locals())._ballot()
        return self._reduce_scatter(output, input, rule, ballot)

    def _reduce_scatter(
        self, output: torch.Tensor, input: torch.Tensor, rule: RuleLike, ballot: _C.Ballot
    ) -> Pending:
        with self._given():
            core = core_rule(rule)
            target = tensor_of(output, "output").detach()
            source = tensor_of(input, "input").detach()
        with self._preparing():
            flat, source = contiguous(target), contiguous(source)
        return Pending(self._open().reduce_scatter(flat, source, core, ballot), self, target, flat)

    def begin(
        self,
        rule: RuleLike,
        *,
        weights: float | None = StepOptions.weights,
        participating: bool = StepOptions.participating,
        weight_cap: float = StepOptions.weight_cap,
        enforce: bool = StepOptions.enforce,
    ) -> Exchange:
        """Opens a reduction in pieces: add() each contiguous tensor, then finish().

        The rule selects once, over everything that was added. Finish one exchange before you begin
        the next. The keywords are those of all_reduce(), and hold for all tensors.
        """
        with self._given():
            ballot = collect(StepOptions, locals())._ballot()
        return self._begin(rule, ballot)

    def _begin(self, rule: RuleLike, ballot: _C.Ballot) -> Exchange:
        with self._given():
            core = core_rule(rule)
        return Exchange(self._open().begin(core, ballot), self)

    def empty_like(self, tensor: torch.Tensor) -> torch.Tensor:
        """An uninitialised tensor of the same shape and dtype, on the communicator's device.

        Where all_reduce is a kernel on each GPU, it reduces such tensors in place, if those of all
        ranks are; others are copied before and after. Make them once, alike on all ranks. After a
        TransportError do not use them again: a late rank may still write there.
        """
        return self._open().empty_like(tensor_of(tensor, "tensor"))

    @property
    def bytes_sent(self) -> int:
        """Bytes of headers and payload sent so far. You may read it during a reduction."""
        return self._open().bytes_sent

    @property
    def bytes_received(self) -> int:
        """Bytes of headers and payload received so far. You may read it during a reduction."""
        return self._open().bytes_received

    @property
    def left(self) -> tuple[int, ...]:
        """The ranks that are left, ascending: all, unless robustify(survive=True) has lost some."""
        if self._core is not None:
            self._left = tuple(self._core.left)
        return self._left

    def survive(self, job: _C.Job | None = None) -> None:
        """Lets a model's hooks go on without ranks that are lost. Before the first reduction."""
        self._open().survive(self.store, job)
        self.survives = True

    def abort(self, reason: str) -> None:
        """Gives up: everything under way fails with a TransportError that carries `reason`.

        `reason` is any text: unprintable characters become "?", and the other ranks get its first
        4096 bytes. On the rank that hosts the store, close() then waits for up to 5 s until they
        have read it.
        """
        self._open().abort(words_of(reason, "reason"))

    def __reduce__(self) -> NoReturn:
        raise Error("a communicator cannot be copied or pickled: make one in each process")

    def close(self) -> None:
        """Ends the communicator. Further calls do nothing."""
        self._core = None

    def refuse(self, mistake: str) -> None:
        """Stands for a call that a mistake on this rank prevents: the others hear of it now."""
        self._open().refuse(mistake)

    @contextlib.contextmanager
    def _given(self) -> Iterator[None]:
        """The caller's arguments are checked inside. The other ranks hear of a mistake in them."""
        core = self._open()
        try:
            yield
        except InvalidArgument as error:
            core.refuse(str(error))
            raise

    @contextlib.contextmanager
    def _preparing(self) -> Iterator[None]:
        """The other ranks hear of an error that keeps a call from the core.

        Not around the call itself: the exception of a signal's handler comes once it was made.
        """
        core = self._open()
        try:
            yield
        except Exception as error:
            core.refuse(f"{type(error).__name__}: {error}")
            raise

    def _open(self) -> _C.Communicator:
        check_process(self._maker)
        if self._core is None:
            raise Error("the communicator is closed")
        return self._core


_alive: weakref.WeakSet[Communicator] = weakref.WeakSet()


@atexit.register
def _close_all() -> None:
    """Threads end while the interpreter still stands."""
    for communicator in list(_alive):
        communicator.close()
