# SPDX-License-Identifier: MIT
"""Robust gradients among the replica groups of torchft.

Replica groups join and leave, and each decides by itself whether it commits a step. Their watches
may therefore differ, so a result depends only on the gathered rows, never on a group's own history.
"""

from __future__ import annotations

import functools
import socket
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

import torch
from torch._C._distributed_c10d import AllgatherOptions, AllreduceOptions, HashStore, ReduceOp, Work

from byzccl import _C
from byzccl._training.voters import Voters
from byzccl._watch.rank_watch import Watch
from byzccl._watch.rule_traits import tolerated
from byzccl._watch.suspicion import RankRecord
from byzccl.errors import InvalidArgument, TransportError
from byzccl.fsdp._watch import Selected
from byzccl.integrations import needs
from byzccl.local import aggregate
from byzccl.machine import Machine
from byzccl.report import Report, read
from byzccl.rule import RuleLike, core_rule

with needs("torchft"):
    import torchft.manager
    from torchft.manager import REPLICA_ID_KEY, Manager
    from torchft.process_group import ProcessGroupWrapper, create_store_client


class _Quorum(NamedTuple):
    """The replica groups of one configuration of the process group."""

    members: tuple[bytes, ...]
    """The replica id and host of each group. A restarted group has a new id."""
    voters: Voters


def _machine(member: bytes) -> Machine:
    """Names a member without the random suffix that torchft adds to its replica id."""
    replica_id, _, host = member.decode(errors="replace").rpartition(" ")
    return Machine(f"{replica_id.rpartition(':')[0] or replica_id} on {host}")


class _Explained:
    """Gives a local selection the interface of a communicator's reduction."""

    def __init__(self, stack: torch.Tensor, rule: str, voters: list[int]) -> None:
        self.report = _C.explain(stack, core_rule(rule), participating=voters).read


class _Selections:
    """The selections of the committed steps. It implements byzccl._watch.rank_watch.Source."""

    def __init__(self) -> None:
        self.members: tuple[bytes, ...] = ()
        """The members of the quorum that the watch numbers."""
        self.ignored: Sequence[int] = ()
        self.schedule = _C.WatchSchedule()
        self.uncommitted: list[Selected] = []
        self.last: Selected | None = None
        self._kept: list[Selected] | None = None

    def commit(self) -> None:
        if self.uncommitted:
            self.last = self.uncommitted[-1]
        if self._kept is not None:
            self._kept += self.uncommitted
        self.uncommitted = []

    def watch(self, on: bool) -> None:
        self._kept = [] if on else None

    def steps(self, first: int, all: bool = False) -> Sequence[Selected]:
        if not self._kept:
            return ()
        found, self._kept = self._kept, []
        return found

    def measure(self, every: int, rule: _C.Rule) -> None:
        """Does not keep `rule`, because its f may not suit a later quorum."""
        self.schedule = _C.WatchSchedule(every)

    def ignore(self, ranks: Sequence[int]) -> None:
        self.ignored = tuple(ranks)


class _Ballots(NamedTuple):
    """The decisions that all groups derive from the flags of one all-gather."""

    voters: list[int]
    ignored: list[int]
    """The groups that most voters ignore."""
    device: torch.device


@dataclass
class _Gather:
    """The all-gather of one tensor of d elements."""

    tensor: torch.Tensor
    rows: torch.Tensor | None
    """[n, d + 2 + n], until the result is written. The values of each group are followed by flags:
    whether it votes, whether it begins a selection here, and whether it ignores each group."""
    work: Work | None
    factor: int
    error: Exception | None = None

    def wait(self) -> tuple[bool, _Ballots]:
        """Returns whether any group begins a selection with this tensor, and the ballots."""
        assert self.work is not None and self.rows is not None
        self.work.wait()
        flags = self.rows[:, self.tensor.numel() :].cpu() == 1
        votes, begins, ignores = flags[:, 0], flags[:, 1], flags[:, 2:]
        ignored = 2 * ignores[votes].sum(0) > votes.sum()
        voters, others = (mask.nonzero().flatten().tolist() for mask in (votes, ignored))
        return bool(begins.any()), _Ballots(voters, others, self.rows.device)

    def values(self) -> torch.Tensor:
        assert self.rows is not None
        return self.rows[:, : self.tensor.numel()]

    def end(self, error: Exception | None) -> None:
        self.rows, self.work, self.error = None, None, error


class _Sum(Work):
    """A robust sum whose all-gathers are in flight. The rule runs when the caller waits for it."""

    def __init__(self, group: RobustProcessGroup, gathers: list[_Gather]) -> None:
        super().__init__()
        self._group = group
        self._gathers = gathers

    def wait(self, timeout: timedelta | None = None) -> bool:
        if any(gather.work is not None for gather in self._gathers):
            self._group._finish()
        for gather in self._gathers:
            if gather.error is not None:
                raise gather.error
        return True

    def block_current_stream(self) -> None:
        self.wait()

    def get_future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        try:
            self.wait()
            future.set_result([gather.tensor for gather in self._gathers])
        except Exception as error:
            future.set_exception(error)
        return future


class RobustProcessGroup(ProcessGroupWrapper):
    """A Manager's process group whose floating-point sums are n times the robust aggregate.

    Each replica group that participates in the step has one vote. Recovering and spare replica
    groups do not vote. allreduce() only starts to gather all votes. The first wait computes the
    aggregate locally, with one selection over all sums that are in flight. Communication failures
    are left to torchft.
    """

    def __init__(self, manager: Manager, rule: RuleLike) -> None:
        super().__init__(pg=manager._pg)
        self._manager = manager
        self._rule = core_rule(rule).text
        self._quorum: _Quorum | None = None
        self._selections: _Selections | None = None
        """Receives the reports, if robustify() made this group."""
        self._in_flight: list[_Gather] = []
        self._lock = threading.RLock()  # torchft calls configure() on a thread of its own.
        _refuse_quantization(manager)

    def configure(
        self, store_addr: str, replica_id: str, rank: int, world_size: int, *rest: Any, **named: Any
    ) -> None:
        """Joins a new quorum, and learns the names of its members."""
        with self._lock:
            for gather in self._in_flight:
                gather.end(TransportError("the quorum changed during this reduction"))
            self._in_flight, self._quorum = [], None
        super().configure(store_addr, replica_id, rank, world_size, *rest, **named)
        manager, rows = self._manager, range(world_size)
        store = create_store_client(f"{store_addr}/byzccl", manager._timeout)
        own = f"{manager._store.get(REPLICA_ID_KEY).decode()} {socket.gethostname()}"
        store.set(f"member/{rank}", own)
        members = tuple(store.get(f"member/{row}") for row in rows)
        machines, is_first = tuple(map(_machine, members)), manager._group_rank == 0
        voters = Voters(rank, is_first, lambda: rows, machines, store, "replica")
        self._quorum = _Quorum(members, voters)

    def allreduce(self, tensors: list[torch.Tensor], opts: AllreduceOptions | ReduceOp) -> Work:
        operation: object = opts if isinstance(opts, ReduceOp) else opts.reduceOp
        if operation != ReduceOp.SUM or not all(t.is_floating_point() for t in tensors):
            work: Work = super().allreduce(tensors, opts)
            return work
        with self._lock:
            return _Sum(self, [self._start(tensor) for tensor in tensors])

    def errored(self) -> Exception | None:
        """The Manager calls this before a commit, so it finishes the sums that nobody awaited."""
        error: Exception | None = self._finish() or self.parent.errored()
        return error

    def _start(self, tensor: torch.Tensor) -> _Gather:
        n, ignored = self.size(), self._ignored()
        flags = [self._manager.is_participating(), not self._in_flight]
        flags += [row in ignored for row in range(n)]
        own = torch.cat([tensor.detach().flatten(), tensor.new_tensor(flags)])
        rows = own.new_empty(n, len(own))
        work = self.allgather([list(rows)], [own], AllgatherOptions())
        # The Manager divides by this number, regardless of how many groups voted.
        gather = _Gather(tensor, rows, work, self._manager.num_participants())
        self._in_flight.append(gather)
        return gather

    def _ignored(self) -> Sequence[int]:
        quorum, selections = self._quorum, self._selections
        if quorum is None or selections is None or quorum.members != selections.members:
            return ()
        return selections.ignored

    def _finish(self) -> Exception | None:
        """Writes the results of all sums in flight. Returns their error, which each also keeps.

        If one group waited between two sums, all groups select separately for them.
        """
        with self._lock:
            gathers, self._in_flight = self._in_flight, []
            failure = None
            try:
                batches: list[tuple[_Ballots, list[_Gather]]] = []
                for gather in gathers:
                    begins, ballots = gather.wait()
                    if begins or not batches or ballots != batches[-1][0]:
                        batches.append((ballots, []))
                    batches[-1][1].append(gather)
                for ballots, batch in batches:
                    self._select(batch, ballots)
            except Exception as error:
                failure = error
            for gather in gathers:
                gather.end(failure)
            return failure

    def _select(self, gathers: list[_Gather], ballots: _Ballots) -> None:
        stack = torch.cat([gather.values() for gather in gathers], dim=1)
        for row in ballots.ignored:
            stack[row] = torch.nan  # The rule leaves out a broken vector.
        participating = [row in ballots.voters for row in range(len(stack))]
        result = aggregate(stack, self._rule, participating=participating)
        parts = result.split([gather.tensor.numel() for gather in gathers])
        for gather, part in zip(gathers, parts, strict=True):
            gather.tensor.detach().copy_(part.view_as(gather.tensor) * gather.factor)
        # A single number is not a gradient but a loss or a count, and is often an outlier.
        if len(result) > 1:
            self._report(stack, ballots.voters)

    def _report(self, stack: torch.Tensor, voters: list[int]) -> None:
        selections, quorum, step = self._selections, self._quorum, self._manager.current_step()
        if selections is None or quorum is None:
            return
        chosen: Any = _Explained(stack, self._rule, voters)
        measured: Any = None
        if selections.schedule.measures(step):
            f = min(tolerated(self._rule, len(voters)), (len(voters) - 1) // 2)
            measured = _Explained(stack, f"guarded_mean(f={f})", voters)
        selections.uncommitted.append(Selected(step, "", quorum.voters.own, chosen, measured))


def _refuse_quantization(manager: Manager) -> None:
    """Raises outside Manager.allreduce(), which would catch the error and skip every step."""
    allreduce = manager.allreduce

    @functools.wraps(allreduce)
    def checked(
        tensor: torch.Tensor, should_quantize: bool = False, *rest: Any, **named: Any
    ) -> Any:
        # Without Triton, torchft ignores should_quantize.
        if should_quantize and torchft.manager.IS_TRITON_AVAILABLE:
            raise InvalidArgument(
                "byzccl does not support should_quantize=True: torchft adds quantized gradients "
                "itself, so they would bypass the rule"
            )
        return allreduce(tensor, should_quantize, *rest, **named)

    manager.allreduce = checked


class Robust:
    """The reports and suspects of a Manager's committed steps.

    Reports and records number the replica groups by their rank in the current quorum, and a
    record's `host` includes the `replica_id`. When a group joins, leaves or restarts, all records
    begin again and no group stays ignored. There is no state to put into a checkpoint.
    """

    def __init__(self, manager: Manager, group: RobustProcessGroup) -> None:
        self._group = group
        self._selections = group._selections = _Selections()
        rows = range(max(1, manager._min_replica_size))
        unknown = tuple(Machine.parse("") for _ in rows)
        before_quorum = Voters(0, False, lambda: rows, unknown, HashStore(), "replica")
        self.watch = Watch(self, self._selections, before_quorum, on_exceed="warn")
        """Keeps a record of each replica group; byzccl.watch() gives it other settings."""
        self._follow(manager)

    @property
    def rule(self) -> str:
        """The rule's canonical text."""
        return self._group._rule

    @property
    def enforce(self) -> bool:
        """Always True: gradients are the rule's result."""
        return True

    def report(self) -> Report | None:
        """Returns the report of the last committed step's last selection; None before the first."""
        last: Any = self._selections.last
        return None if last is None else read(last.report)

    def suspects(self) -> tuple[RankRecord, ...]:
        """Returns the replica groups that are currently suspects, like `watch.suspects()`."""
        return self.watch.suspects()

    def _follow(self, manager: Manager) -> None:
        """Runs the watch before each quorum, and gives it the selections of each committed step."""
        start_quorum, should_commit = manager.start_quorum, manager.should_commit

        @functools.wraps(start_quorum)
        def watched_start(*arguments: Any, **keywords: Any) -> None:
            self._selections.uncommitted.clear()
            self.watch.look()
            start_quorum(*arguments, **keywords)

        @functools.wraps(should_commit)
        def watched_commit(*arguments: Any, **keywords: Any) -> bool:
            quorum = self._group._quorum
            if quorum is not None and quorum.members != self._selections.members:
                self._watch_quorum(quorum)
            commits: bool = should_commit(*arguments, **keywords)
            if commits:
                self._selections.commit()
            return commits

        manager.start_quorum, manager.should_commit = watched_start, watched_commit

    def _watch_quorum(self, quorum: _Quorum) -> None:
        """Restarts the watch for other voters. The user may hold it, so it keeps its identity."""
        watch, selections = self.watch, self._selections
        was_closed = watch._closed
        log = watch._log._file.name if watch._log and watch._log._file else watch._spare_log
        watch.close()
        selections.members, selections.ignored = quorum.members, ()
        if not was_closed:
            Watch.__init__(
                watch, self, selections, quorum.voters, limits=watch.limits, policy=watch.policy,
                on_exceed=watch._on_exceed, log=log, on_suspect=watch._on_suspect,
            )  # fmt: skip


def robustify(manager: Manager, rule: RuleLike = "guarded_mean(f=1)") -> Robust:
    """Makes `manager` reduce gradients with `rule`. Call it before the manager's first step.

        manager = Manager(pg=ProcessGroupGloo(), min_replica_size=4, use_async_quorum=False, ...)
        robust = robustify(manager, "mda(f=1)")
        model = DistributedDataParallel(manager, net, bucket_cap_mb=4096)

    The rule selects once over all sums that were started before one of them is awaited. Under
    DiLoCo that is a whole fragment, and under torchft's DDP it is one bucket. The tensors of one
    selection are combined in the widest of their dtypes.

    Raises InvalidArgument if the Manager has an asynchronous quorum and copies the model of one
    replica group to the others in the first step: that step would have a single vote.
    `manager.allreduce` raises InvalidArgument for a quantized reduction, and `manager.start_quorum`
    raises SuspectError if byzccl.watch() asks for that.
    """
    if manager._use_async_quorum and manager._init_sync:
        raise InvalidArgument(
            "the first step of this Manager has one participant, too few for a rule: give it "
            "use_async_quorum=False, or init_sync=False if all replica groups start alike"
        )
    manager._pg = group = RobustProcessGroup(manager, rule)
    return Robust(manager, group)
