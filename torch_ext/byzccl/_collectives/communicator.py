# SPDX-License-Identifier: MIT
"""The communicator: one rank's handle for robust collectives over a process group."""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from typing import NoReturn

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore
from typing_extensions import Unpack

from byzccl import _C
from byzccl._base.arguments import group_of, integer_of, tensor_of, type_name, words_of
from byzccl._base.machine import Machine, this_machine, with_index
from byzccl._base.operands import as_real, check_not_recorded, contiguous, operand_of
from byzccl._base.timeouts import Timeout, resolve
from byzccl._collectives import injection, jobs, launch_order
from byzccl._collectives.defective_collectives import add_defect
from byzccl._collectives.future_thread import FutureThread
from byzccl._collectives.lifetime import Closable, check_process, close_at_exit, is_failing
from byzccl._collectives.pending import Exchange, Pending
from byzccl._collectives.pending_calls import PendingCalls
from byzccl._messages import record_failure
from byzccl._rules.history import HistoryFilter
from byzccl._rules.rule import RuleLike, core_rule
from byzccl._torch.c10d import store_host_of, store_of
from byzccl.errors import Error, InvalidArgument, TransportError
from byzccl.options import (
    CommunicatorKeywords,
    CommunicatorOptions,
    StepOptions,
    VoteKeywords,
    complete,
    core_ranks_per_voter,
    shows,
)

_PLAIN_BALLOT = _C.Ballot()


class Communicator:
    """Robust collectives over a process group of torch.distributed, with any backend.

    A communicator has its own Gloo backend, so it never interferes with the group's collectives. On
    a CUDA device it sends tensors over its own NCCL communicator. All ranks of the group must
    create their communicators in the same order. After a TransportError a communicator is unusable;
    create a new one.

    Tensors must be dense, on `device`, in float32, float16, bfloat16 or float64, or complex. A rule
    takes a real and an imaginary part as two coordinates. On a CUDA device a call reads its tensors
    in the order of torch's current stream. wait() orders the current stream after the result, and
    does not wait for the device, except with `integrity`.

    The ranks test every result, and raise WrongResultError for a harmful one. Repeated calls on
    GPUs have plans, so a call in which the ranks differ can end the communicator.

    The methods read memory directly. They raise InvalidArgument for a wrapper tensor, and while a
    program is traced, exported or transformed by torch.func; use byzccl.all_reduce there. Under
    torch.compile they end the graph.

    Threads may share a communicator, but must keep the calls in the same order on all ranks.
    """

    _expects_reduce_scatter = False
    _is_connected = False
    """It stays False if the constructor raises."""

    @shows(CommunicatorKeywords)
    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        algorithm: str | None = CommunicatorOptions.algorithm,
        timeout: Timeout = CommunicatorOptions.timeout,
        chunk_bytes: int | None = CommunicatorOptions.chunk_bytes,
        *,
        device: torch.device | str = "cpu",
        **keywords: Unpack[CommunicatorKeywords],
    ) -> None:
        """Connects to the other ranks of the group. This is a collective operation.

        byzccl.options.CommunicatorOptions describes the arguments that are not listed here.

        Args:
            group: None for the default group; the caller must be a member.
            device: the device of the tensors: either the CPU on all ranks, or a CUDA device on
                every rank.
        """
        given = complete("Communicator", CommunicatorKeywords, keywords)
        options = CommunicatorOptions(algorithm, timeout, chunk_bytes=chunk_bytes, **given)
        group = group_of(group)
        timeout = resolve(options.timeout, group)
        faults = injection.current()
        name, members = self._members(group)
        store = _C.next_store(group, store_of(group), f"byzccl/{name}")
        rank, size, host = members.index(dist.get_rank(group)), len(members), store_host_of(group)
        self.device = with_index(torch.device(device))
        may_plan = options.planned is None and not options._is_checked
        if self.device.type == "cuda" and not (options.planned or may_plan):
            launch_order.warn()
        self._timeout_ms = timeout // timedelta(milliseconds=1)
        self._store_host = members.index(host) if host in members else -1
        of_group = dist.get_process_group_ranks(group)
        self.global_ranks = [of_group[member] for member in members]
        """The global rank of each rank of the communicator."""
        self._job_ranks = jobs.ranks_in_job(self.global_ranks)
        met, store = _C.meet(
            store,
            rank,
            size,
            self._timeout_ms,
            self.device,
            store_host=self._store_host,
            machine=this_machine(self.device).text,
            ranks_per_voter=core_ranks_per_voter(options.ranks_per_voter),
            global_rank=dist.get_rank(),
            row_length=options._row_length(size),
            job_ranks=self._job_ranks,
        )
        self.rank = rank
        self.size = size
        self.algorithm = options.algorithm
        self.ranks_per_voter = met[3]
        """How many consecutive ranks vote as one. For "node" this is the detected number."""
        jobs.add_voters(group, self.ranks_per_voter)
        self._options = replace(options, timeout=timeout, ranks_per_voter=self.ranks_per_voter)
        self.machines = tuple(map(Machine.parse, met[2]))
        """The machine on which each rank runs."""
        self.store = store
        """A store whose keys only the ranks of this communicator share."""
        core_options = self._options._core()
        self._subgroups = _C.count_subgroups(core_options, size)
        core_options.job_ranks = self._job_ranks
        core_options.expects_reduce_scatter = self._expects_reduce_scatter
        wire = _C.Wire(faults.delay_ms, faults.deceit, faults.before_message, faults.deceit_if)
        add_defect(wire, self.global_ranks)
        self._core: _C.Communicator | None = _C.Communicator(
            met,
            store,
            core_options,
            wire,
            self.device,
        )
        self._left = tuple(range(size))
        self.survives = False
        self.failure: TransportError | None = None
        """The TransportError that made the communicator unusable, once a wait() has raised it."""
        self._maker = os.getpid()
        self._dependents: weakref.WeakSet[Closable] = weakref.WeakSet()
        """close() also closes these."""
        self._meetings = 0
        self._futures = FutureThread()
        self._calls = PendingCalls()
        self._is_connected = True
        close_at_exit(self)

    def _connect_again(self, what: str) -> _C.Connections:
        """Connects to this rank's voter and counterparts, for messages beside the reductions.

        This is a collective operation. Its TransportError leaves the communicator usable.
        """
        self._open()
        self._meetings += 1
        keys = PrefixStore(f"connections/{self._meetings}", self.store)
        met, store = _C.meet(
            keys, self.rank, self.size, self._timeout_ms, self.device, what, self._store_host,
            ranks_per_voter=self.ranks_per_voter, row_length=self._options.parts,
            job_ranks=self._job_ranks,
        )  # fmt: skip
        return _C.Connections(met, store, self._timeout_ms)

    def _members(self, group: dist.ProcessGroup) -> tuple[str, list[int]]:
        """Returns a name for the store's keys, and the rank in `group` of each of its own ranks."""
        return group.group_name, list(range(dist.get_world_size(group)))

    @shows(VoteKeywords)
    def all_reduce(
        self,
        tensor: torch.Tensor,
        rule: RuleLike,
        previous: torch.Tensor | None = None,
        *,
        history_filter: HistoryFilter | None = None,
        **vote: Unpack[VoteKeywords],
    ) -> Pending:
        """Replaces `tensor` by the aggregate over all ranks, bitwise identical on every rank.

        `previous` is for centered_clipping only: the rule's output of the previous step. It must be
        the same on all ranks and must not overlap `tensor`. Do not change it until the reduction is
        done. A `history_filter` runs in front of the rule, on all ranks or on none.
        byzccl.options.StepOptions describes the other keywords.
        """
        return self._all_reduce(
            tensor, rule, previous, self._ballot("all_reduce", vote, history_filter)
        )

    def _all_reduce(
        self, tensor: torch.Tensor, rule: RuleLike, previous: torch.Tensor | None, ballot: _C.Ballot
    ) -> Pending:
        with self._given():
            core = core_rule(rule)
            target = operand_of(tensor, "tensor", is_written=True)
            before = None if previous is None else operand_of(previous, "previous")
        with self._preparing():
            flat = contiguous(target)
            before = None if before is None else as_real(contiguous(before))
        call = self._open().all_reduce(as_real(flat), core, before, ballot)
        return Pending(call, self, target, flat)

    def reduce(self, tensor: torch.Tensor, rule: RuleLike, dst: int) -> Pending:
        """Replaces `tensor` by the aggregate on group rank `dst`. Other ranks keep theirs."""
        with self._given():
            check_not_recorded("Communicator.reduce")
            core, root = core_rule(rule), integer_of(dst, "dst", 32)
            target = operand_of(tensor, "tensor", is_written=True)
        with self._preparing():
            flat = contiguous(target)
        return Pending(self._open().reduce(as_real(flat), core, root), self, target, flat)

    @shows(VoteKeywords)
    def reduce_scatter(
        self,
        output: torch.Tensor,
        input: torch.Tensor,
        rule: RuleLike,
        *,
        history_filter: HistoryFilter | None = None,
        **vote: Unpack[VoteKeywords],
    ) -> Pending:
        """Writes this rank's part of the aggregate of the inputs [d] to `output` [d / n].

        `output` has the dtype of `input`, or float32 if that has 16 bits. The result then has the
        bits of `input.float()`'s, and `sharded` and `ring` send half the bytes. The keywords are
        those of all_reduce().
        """
        return self._reduce_scatter(
            output, input, rule, self._ballot("reduce_scatter", vote, history_filter)
        )

    def _reduce_scatter(
        self, output: torch.Tensor, input: torch.Tensor, rule: RuleLike, ballot: _C.Ballot
    ) -> Pending:
        with self._given():
            core = core_rule(rule)
            target = operand_of(output, "output", is_written=True)
            source = operand_of(input, "input")
        with self._preparing():
            flat, source = contiguous(target), contiguous(source)
        call = self._open().reduce_scatter(as_real(flat), as_real(source), core, ballot)
        return Pending(call, self, target, flat)

    def _reduce_scatter_buffers(
        self, output: torch.Tensor, input: torch.Tensor, rule: _C.Rule, ballot: _C.Ballot
    ) -> Pending:
        """Like _reduce_scatter(), for real tensors from torch.empty(), which need no checks."""
        core = self._open()
        self._futures.join()
        return Pending(core.reduce_scatter(output, input, rule, ballot), self, output)

    @shows(VoteKeywords)
    def begin(
        self,
        rule: RuleLike,
        *,
        history_filter: HistoryFilter | None = None,
        **vote: Unpack[VoteKeywords],
    ) -> Exchange:
        """Begins an exchange: add() each bucket, a contiguous tensor, then call finish().

        The rule selects once, over everything that was added. Finish one exchange before you begin
        the next. The keywords are those of all_reduce(), and apply to all buckets.
        """
        return self._begin(rule, self._ballot("begin", vote, history_filter))

    def _begin(self, rule: RuleLike, ballot: _C.Ballot) -> Exchange:
        with self._given():
            core = core_rule(rule)
        return Exchange(self._open().begin(core, ballot), self)

    def empty_like(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns an uninitialised tensor of this shape and dtype on the communicator's device.

        The fused all_reduce works in place if every rank passes such a tensor; other tensors are
        copied in and out. Allocate these tensors once, in the same way on all ranks. Do not use
        them after a TransportError, because a straggler may still write to them.
        """
        made = self._open().empty_like(as_real(tensor_of(tensor, "tensor").resolve_conj()))
        return torch.view_as_complex(made) if tensor.is_complex() else made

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
        """The surviving ranks, ascending. Only with `survive=True` can ranks be missing."""
        if self._core is not None:
            self._left = tuple(self._core.left)
        return self._left

    def survive(self, job: _C.Job | None = None) -> None:
        """Lets a model's hooks continue without lost ranks. Call it before the first reduction."""
        self._open().survive(self.store, job)
        self.survives = True

    def poll(self) -> None:
        """Raises the error that has ended the communicator, for example in a graph's replay.

        It returns at once if there is none, and does not wait for the device.
        """
        self._open().poll()

    def abort(self, reason: str) -> None:
        """Makes every operation in flight fail with a TransportError that carries `reason`.

        `reason` is any text: unprintable characters become "?", and the other ranks get its first
        4096 bytes. On the rank that hosts the store, close() then waits for up to 5 s until they
        have read it.
        """
        self._open().abort(words_of(reason, "reason"))

    def __reduce__(self) -> NoReturn:
        raise Error("a communicator cannot be copied or pickled: make one in each process")

    def close(self) -> None:
        """Closes the communicator and its probes' connections. Closing it again does nothing.

        It first finishes the pending calls, because other ranks may need their results. So does the
        end of the communicator's life, or of the process. The calls fail instead while an exception
        passes through the program, or if a timeout or a signal has ended a wait for one of them.
        """
        self._close(is_orderly=not is_failing())

    def __del__(self) -> None:
        if self._is_connected and self._calls.has_any():
            self._end_calls(is_orderly=not is_failing())

    def _close(self, is_orderly: bool) -> None:
        try:
            self._end_calls(is_orderly)
        finally:
            for dependent in list(self._dependents):
                dependent.close()
            self._core = None

    def _end_calls(self, is_orderly: bool) -> None:
        """The core's destructor waits too, but it sees neither Python's exceptions nor signals."""
        core = self._core
        if core is None or os.getpid() != self._maker:
            return
        try:
            if is_orderly and not self._calls.are_abandoned():
                self._futures.join()  # A callback may make another call.
                self._calls.finish()
        finally:
            if self._calls.are_running():
                core.abort("its communicator was destroyed while an exchange was under way")

    def refuse(self, mistake: str) -> None:
        """Reports an error to the other ranks in place of a call that this rank cannot make."""
        self._open().refuse(mistake)

    def _ballot(
        self, method: str, vote: VoteKeywords, history_filter: HistoryFilter | None
    ) -> _C.Ballot:
        with self._given():
            check_not_recorded(f"Communicator.{method}")
            if not isinstance(history_filter, HistoryFilter | None):
                got = type_name(history_filter)
                raise InvalidArgument(
                    f"history_filter must be a byzccl.HistoryFilter or None, got {got}"
                )
            if not vote and history_filter is None:
                return _PLAIN_BALLOT
            step = StepOptions(**complete(method, VoteKeywords, vote))
            ballot = step._ballot(history=None if history_filter is None else history_filter._core)
            ballot.may_abstain = "participating" in vote
            return ballot

    # The next three methods serve the blocking calls that C++ makes (bindings/direct_call.cpp).

    def _before_direct_call(self) -> tuple[_C.Communicator, bool] | None:
        """Returns the core if it is usable, and whether earlier results must be copied back."""
        if self._core is None or self.failure is not None:
            return None
        self._futures.join()
        return self._open(), self._calls.owe_copies()

    def _wait(self, call: _C.Pending) -> None:
        Pending(call, self).wait()

    def _abandon(self, call: _C.Pending) -> None:
        self._calls.add(call, None)
        self._calls.note_abandoned(call)

    def _fail(self, error: TransportError) -> None:
        """Stores a copy without the traceback, which would keep the caller's locals alive."""
        self.failure = TransportError(str(error), error.suspects, error.contested)
        record_failure(error, self._job_ranks)

    @contextlib.contextmanager
    def _given(self) -> Iterator[None]:
        """Wraps argument checks, and reports an InvalidArgument from them to the other ranks."""
        core = self._open()
        self._futures.join()
        try:
            yield
        except InvalidArgument as error:
            core.refuse(str(error))
            raise

    @contextlib.contextmanager
    def _preparing(self) -> Iterator[None]:
        """Wraps the preparation of a call, and reports any exception to the other ranks.

        It must not wrap the call into the core: an exception from a signal handler is raised only
        after that call has been made.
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
