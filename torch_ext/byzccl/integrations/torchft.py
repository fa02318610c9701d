# SPDX-License-Identifier: MIT
"""Robust gradients among the replica groups of torchft.

Replica groups join and leave, and each decides by itself whether it commits a step. Their watches
may therefore differ, so a result depends only on what the groups send, never on a local history.
"""

from __future__ import annotations

import functools
import socket
import threading
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch
from torch._C._distributed_c10d import AllreduceOptions, HashStore, ReduceOp, Work

from byzccl import _C
from byzccl._inputs.arguments import text_of
from byzccl._training.voters import Voters
from byzccl._watch.rank_watch import Watch
from byzccl._watch.rule_traits import measures_ranks
from byzccl._watch.suspicion import RankRecord
from byzccl.errors import InvalidArgument, TransportError
from byzccl.fsdp._watch import Selected, report_of
from byzccl.integrations import needs
from byzccl.integrations._quorum_sums import GatheredSums, SketchedSums, Sums
from byzccl.machine import Machine
from byzccl.options import CommunicatorOptions
from byzccl.report import Report, read
from byzccl.rule import RuleLike, core_rule

with needs("torchft"):
    import torchft.manager
    from torchft.manager import REPLICA_ID_KEY, Manager
    from torchft.process_group import ProcessGroupWrapper, create_store_client

_is_average = ContextVar("is_average", default=False)
"""Whether the Manager's current sum stands for an average that it will not divide."""


class _Quorum(NamedTuple):
    """The replica groups of one configuration of the process group."""

    members: tuple[bytes, ...]
    """The replica id and host of each group. A restarted group has a new id."""
    voters: Voters


def _machine(member: bytes) -> Machine:
    """Names a member without the random suffix that torchft adds to its replica id."""
    replica_id, _, host = member.decode(errors="replace").rpartition(" ")
    return Machine(f"{replica_id.rpartition(':')[0] or replica_id} on {host}")


class _Selections:
    """The selections of the committed steps. It implements byzccl._watch.rank_watch.Source."""

    def __init__(self, check_measuring: Callable[[], None]) -> None:
        self._check_measuring = check_measuring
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
        if every:
            self._check_measuring()
        self.schedule = _C.WatchSchedule(every)

    def ignore(self, ranks: Sequence[int]) -> None:
        self.ignored = tuple(ranks)


@dataclass
class _Outcome:
    """The outcome that all sums in flight share."""

    is_done: bool = False
    error: Exception | None = None


class _Sum(Work):
    """A robust sum in flight. Its selection ends when the caller waits for it."""

    def __init__(self, group: RobustProcessGroup, tensors: list[torch.Tensor]) -> None:
        super().__init__()
        self._group = group
        self._tensors = tensors
        self._outcome = group._outcome

    def wait(self, timeout: timedelta | None = None) -> bool:
        if not self._outcome.is_done:
            self._group._finish()
        if self._outcome.error is not None:
            raise self._outcome.error
        return True

    def block_current_stream(self) -> None:
        self.wait()

    def get_future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        try:
            self.wait()
            future.set_result(self._tensors)
        except Exception as error:
            future.set_exception(error)
        return future


class RobustProcessGroup(ProcessGroupWrapper):
    """A Manager's process group whose floating-point sums are n times the robust aggregate.

    Each replica group that participates in the step has one vote. Recovering and spare replica
    groups do not vote. allreduce() only starts to send. The first wait completes all sums that are
    in flight. Communication failures are left to torchft. robustify() describes the arguments.
    """

    def __init__(
        self,
        manager: Manager,
        rule: RuleLike,
        *,
        algorithm: str | None = None,
        sketch_seed: int | None = None,
    ) -> None:
        super().__init__(pg=manager._pg)
        self._manager = manager
        self._rule = core_rule(rule).text
        self._quorum: _Quorum | None = None
        self._selections: _Selections | None = None
        """Receives the reports, if robustify() made this group."""
        self._sums = _sums_for(manager, self._rule, algorithm, sketch_seed)
        self._outcome = _Outcome()
        self._lock = threading.RLock()  # torchft calls configure() on a thread of its own.
        if isinstance(self._sums, SketchedSums):
            _average_directly(manager, self)
        _refuse_quantization(manager)

    def configure(
        self, store_addr: str, replica_id: str, rank: int, world_size: int, *rest: Any, **named: Any
    ) -> None:
        """Joins a new quorum, and learns the names of its members."""
        self._leave("the quorum changed during this reduction")
        super().configure(store_addr, replica_id, rank, world_size, *rest, **named)
        manager, rows = self._manager, range(world_size)
        store = create_store_client(f"{store_addr}/byzccl", manager._timeout)
        own = f"{manager._store.get(REPLICA_ID_KEY).decode()} {socket.gethostname()}"
        store.set(f"member/{rank}", own)
        members = tuple(store.get(f"member/{row}") for row in rows)
        machines, is_first = tuple(map(_machine, members)), manager._group_rank == 0
        voters = Voters(rank, is_first, lambda: rows, machines, store, "replica")
        self._sums.connect(voters)
        self._quorum = _Quorum(members, voters)

    def abort(self, errored: bool = True) -> None:
        self._sums.abort("the process group was aborted")
        super().abort(errored)

    def shutdown(self) -> None:
        self._leave("the process group was shut down")
        super().shutdown()

    def allreduce(self, tensors: list[torch.Tensor], opts: AllreduceOptions | ReduceOp) -> Work:
        operation: object = opts if isinstance(opts, ReduceOp) else opts.reduceOp
        if operation != ReduceOp.SUM or not all(t.is_floating_point() for t in tensors):
            work: Work = super().allreduce(tensors, opts)
            return work
        # The Manager divides by this number, regardless of how many groups voted.
        factor = 1 if _is_average.get() else self._manager.num_participants()
        votes = self._manager.is_participating()
        with self._lock:
            try:
                for tensor in tensors:
                    self._sums.start(tensor.detach(), factor, votes, self._ignored())
            except InvalidArgument as error:  # It has ended the other sums in flight too.
                self._end(error)
                raise
            return _Sum(self, list(tensors))

    def errored(self) -> Exception | None:
        """The Manager calls this before a commit, so it finishes the sums that nobody awaited."""
        error: Exception | None = self._finish() or self.parent.errored()
        return error

    def _ignored(self) -> Sequence[int]:
        quorum, selections = self._quorum, self._selections
        if quorum is None or selections is None or quorum.members != selections.members:
            return ()
        return selections.ignored

    def _finish(self) -> Exception | None:
        """Writes the results of all sums in flight. Returns their error, which each also keeps."""
        with self._lock:
            selections, quorum, step = self._selections, self._quorum, self._manager.current_step()
            try:
                for explain in self._sums.finish():
                    if selections is not None and quorum is not None:
                        reports = explain(selections.schedule.measures(step))
                        selections.uncommitted.append(
                            Selected(step, "", quorum.voters.own, partial(report_of, *reports))
                        )
            except Exception as error:
                self._end(error)
                return error
            self._end(None)
            return None

    def _end(self, error: Exception | None) -> None:
        outcome, self._outcome = self._outcome, _Outcome()
        outcome.error, outcome.is_done = error, True

    def _leave(self, reason: str) -> None:
        self._sums.abort(reason)  # A thread that waits for the sums holds the lock.
        with self._lock:
            self._sums.close()
            self._quorum = None
            self._end(TransportError(reason))


def _sums_for(manager: Manager, rule: str, algorithm: str | None, sketch_seed: int | None) -> Sums:
    if algorithm is None:
        if sketch_seed is not None:
            raise InvalidArgument('sketch_seed needs algorithm="sketched": no other has a seed')
        return GatheredSums(manager._pg, rule)
    if text_of(algorithm, "algorithm") != "sketched":
        raise InvalidArgument(
            f'algorithm must be "sketched" or None under torchft, got {algorithm!r}'
        )
    options = CommunicatorOptions(algorithm, manager._timeout, sketch_seed=sketch_seed)
    # The Manager would catch a later error and skip every step.
    n = manager._min_replica_size
    try:
        core_rule(rule).plan(n)
    except InvalidArgument as error:
        raise InvalidArgument(f"min_replica_size={n} does not suit the rule: {error}") from None
    try:
        core_rule(rule).check_ranks(n, options._core())
    except InvalidArgument as error:
        raise InvalidArgument(
            f"the algorithm sketched cannot run {rule}: leave out `algorithm`, or use a rule whose "
            "result is one weighted sum, such as clipped_mean(f=1)"
        ) from error
    device = torch.device("cuda" if "nccl" in manager._pg.getBackendName() else "cpu")
    return SketchedSums(rule, options, device)


def _average_directly(manager: Manager, group: RobustProcessGroup) -> None:
    """Saves two passes over each gradient: the multiplication by n, and the Manager's division."""
    allreduce = manager.allreduce

    @functools.wraps(allreduce)
    def direct(
        tensor: torch.Tensor, should_quantize: bool = False, reduce_op: object = ReduceOp.AVG
    ) -> Any:
        if reduce_op != ReduceOp.AVG or not tensor.is_floating_point() or manager._pg is not group:
            return allreduce(tensor, should_quantize, reduce_op)
        token = _is_average.set(True)
        try:
            return allreduce(tensor, should_quantize, ReduceOp.SUM)
        finally:
            _is_average.reset(token)

    manager.allreduce = direct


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
        self._selections = group._selections = _Selections(self._check_measuring)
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
                self._restart_watch(quorum.voters, reopens=not self.watch._closed)
                self._selections.members = quorum.members
            commits: bool = should_commit(*arguments, **keywords)
            if commits:
                self._selections.commit()
            return commits

        manager.start_quorum, manager.should_commit = watched_start, watched_commit

    def _check_measuring(self) -> None:
        voters = self.watch.voters
        if isinstance(self._group._sums, GatheredSums) or measures_ranks(
            self.rule, len(voters.machines)
        ):
            return
        self._restart_watch(voters, reopens=True)  # byzccl.watch() has already closed it.
        raise InvalidArgument(
            'measure_every does not apply to algorithm="sketched" under torchft: it takes a second '
            "reduction, which groups with different watches would not all join. Use a rule that "
            "measures distances, such as clipped_mean(f=1)"
        )

    def _restart_watch(self, voters: Voters, reopens: bool) -> None:
        """The user may hold the watch, so it keeps its identity."""
        watch, selections = self.watch, self._selections
        log = watch._log._file.name if watch._log and watch._log._file else watch._spare_log
        watch.close()
        selections.ignored = ()
        if reopens:
            Watch.__init__(
                watch, self, selections, voters, limits=watch.limits, policy=watch.policy,
                on_exceed=watch._on_exceed, log=log, on_suspect=watch._on_suspect,
            )  # fmt: skip


def robustify(
    manager: Manager,
    rule: RuleLike = "guarded_mean(f=1)",
    *,
    algorithm: str | None = None,
    sketch_seed: int | None = None,
) -> Robust:
    """Makes `manager` reduce gradients with `rule`. Call it before the manager's first step.

        manager = Manager(pg=ProcessGroupGloo(), min_replica_size=4, use_async_quorum=False, ...)
        robust = robustify(manager, "mda(f=1)")
        model = DistributedDataParallel(manager, net, bucket_cap_mb=4096)

    The rule selects once over all sums that were started before one of them is awaited. Under
    DiLoCo that is a whole fragment, and under torchft's DDP it is one bucket.

    Without `algorithm`, each group gathers the tensors of all others, and combines those of one
    selection in the widest of their dtypes. BYZCCL_ALGORITHM does not apply.

    With `algorithm="sketched"`, a group sends about as much as in a plain all-reduce, but the code
    of every group is trusted; byzccl.options.CommunicatorOptions describes it and `sketch_seed`.
    guarded_mean and clipped_mean then decide for each tensor. All groups must wait after the same
    sums, or the step is skipped. A group is ignored if its own watch ignores it. A rule that this
    algorithm cannot run among `min_replica_size` groups raises InvalidArgument.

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
    manager._pg = group = RobustProcessGroup(
        manager, rule, algorithm=algorithm, sketch_seed=sketch_seed
    )
    return Robust(manager, group)
