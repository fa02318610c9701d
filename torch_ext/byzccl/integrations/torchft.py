# SPDX-License-Identifier: MIT
"""Robust gradients among the replica groups of torchft.

Replica groups join and leave, and each decides by itself whether it commits a step. Their watches
may therefore differ, so a result depends only on what the groups send, never on a local history.
"""

from __future__ import annotations

import functools
import gc
import logging
import socket
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, NamedTuple, NoReturn

import torch
from torch.distributed import AllreduceOptions, HashStore, ReduceOp, Work

from byzccl import _C, _robust
from byzccl._inputs.arguments import text_of
from byzccl._torch.autograd import is_in_backward
from byzccl._training import coverage, setting
from byzccl._training.voters import Voters
from byzccl._watch.rank_watch import Selected, Watch
from byzccl._watch.rule_traits import alters_only_outliers, measures_ranks
from byzccl._watch.suspicion import Limits, RankRecord
from byzccl.errors import InvalidArgument, TransportError
from byzccl.integrations._needs import needs
from byzccl.integrations._quorum_sums import Content, GatheredSums, SketchedSums, Sums
from byzccl.integrations._wrapping import around
from byzccl.machine import Machine
from byzccl.options import (
    DEFAULT_RULE,
    LEAST_MAJORITY,
    CommunicatorOptions,
    StepOptions,
    is_default,
)
from byzccl.report import Report
from byzccl.rule import RuleLike, core_rule

with needs("torchft"):
    import torchft.manager
    from torchft import local_sgd
    from torchft.manager import REPLICA_ID_KEY, Manager
    from torchft.process_group import ProcessGroupWrapper, create_store_client

_MAX_COUNTS = 64
"""A sum of at most this many elements is taken for counts, unless it is a gradient."""

_OUTER_THRESHOLD = 2
"""The changes of many local steps lie at much more even distances than single gradients do."""

_MANY_STEPS = 10
"""With fewer local steps, healthy groups sometimes exceed _OUTER_THRESHOLD."""

_IDLE_STEPS = 3
"""So many commits in a row without a rule cause a warning. A single one may only heal a group."""

_request: ContextVar[Literal["sum", "average", "exact"]] = ContextVar("request", default="sum")
"""What the Manager's current sum stands for. It does not divide an average."""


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
    """The selections of the committed steps. It is a Robust's Reducer and its watch's Source."""

    def __init__(self, check_measuring: Callable[[], None]) -> None:
        self._check_measuring = check_measuring
        self.members: tuple[bytes, ...] = ()
        """The members of the quorum that the watch numbers."""
        self.ignored: Sequence[int] = ()
        self.schedule = _C.WatchSchedule()
        self.uncommitted: list[Selected] = []
        self._last: _C.Report | None = None
        self._excluded: Counter[int] = Counter()
        self._altered: Counter[int] = Counter()
        self._unguarded = 0
        self._kept: list[Selected] | None = None

    def renumber(self, members: tuple[bytes, ...]) -> None:
        """Restarts the counts for the members of a new quorum."""
        self.members = members
        self._excluded, self._altered, self._unguarded = Counter(), Counter(), 0

    def commit(self) -> None:
        for _, report, *_ in self.uncommitted:
            self._last, voters = report, report.participating
            if weights := report.weights:  # Coordinate-wise rules report none.
                self._excluded.update(row for row in voters if weights[row] == 0)
            if len(report.reach) == report.n:  # After bucketing, the flags belong to buckets.
                self._altered.update(report.flagged)
            self._unguarded += len(voters) < LEAST_MAJORITY <= report.n
        if self._kept is not None:
            self._kept += self.uncommitted
        self.uncommitted = []

    def report(self) -> _C.Report | None:
        return self._last

    def counts(self) -> _C.StepCounts:
        """Only the counts that a Robust shows are kept."""
        rows = range(len(self.members))
        excluded = [self._excluded[row] for row in rows]
        altered = [self._altered[row] for row in rows]
        return _C.StepCounts(0, excluded, [], altered, self._unguarded, 0)

    def use_rule(self, rule: _C.Rule) -> NoReturn:
        raise InvalidArgument("torchft does not support a change of the rule: give it to robustify")

    def use_vote(self, participates: bool, weight: float | None) -> None:
        _C.check_training(is_torchft=True, sets_vote=not participates or weight is not None)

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
        rule: RuleLike = DEFAULT_RULE,
        *,
        against: str | None = None,
        algorithm: str | None = None,
        sketch_seed: int | None = None,
    ) -> None:
        super().__init__(pg=manager._pg)
        self._manager = manager
        self._step = StepOptions(against=against)
        self._given_rule = None if against and is_default(rule) else core_rule(rule).text
        """None if `against` chooses a rule for each quorum."""
        self._widens = self._step._widens(rule)
        chosen = {} if against is None else _C.setting_against(against, LEAST_MAJORITY)
        # Gathering trusts no other group, so it stands in for every other algorithm.
        if chosen.get("algorithm") == "sketched":
            algorithm = "sketched" if algorithm is None else algorithm
            sketch_seed = chosen["sketch_seed"] if sketch_seed is None else sketch_seed
        self._local_steps = 0
        """The steps between two outer steps; 0 before the first one."""
        self._rule_for("gradients", manager._min_replica_size)  # The threat may need more groups.
        self._announced = 0
        """The size of the quorum whose setting was logged last."""
        self._quorum: _Quorum | None = None
        self._selections: _Selections | None = None
        """Receives the reports, if robustify() made this group."""
        self._sums = _sums_for(manager, self, algorithm, sketch_seed)
        self._outcome = _Outcome()
        self._lock = threading.RLock()  # torchft calls configure() on a thread of its own.
        self._outer_step: Content | None = None
        self._idle_steps = 0
        self._has_warned = False
        _mark_outer_steps()
        _route_sums(manager, self)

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
        if world_size != self._announced:
            self._announced = world_size
            rule, options = self._rule_for("gradients", world_size), self._sums.options
            setting.announce(setting.Setting(rule, options, self._step), voters)

    def abort(self, errored: bool = True) -> None:
        self._sums.abort("the process group was aborted")
        super().abort(errored)

    def shutdown(self) -> None:
        self._leave("the process group was shut down")
        super().shutdown()

    def allreduce(self, tensors: list[torch.Tensor], opts: AllreduceOptions | ReduceOp) -> Work:
        operation: object = opts if isinstance(opts, ReduceOp) else opts.reduceOp
        is_exact = _request.get() == "exact" or not all(t.is_floating_point() for t in tensors)
        if operation != ReduceOp.SUM or is_exact:
            work: Work = super().allreduce(tensors, opts)
            return work
        # The Manager divides by this number, regardless of how many groups voted.
        factor = 1 if _request.get() == "average" else self._manager.num_participants()
        votes = self._manager.is_participating()
        are_parameters = all(isinstance(tensor, torch.nn.Parameter) for tensor in tensors)
        content = self._outer_step or ("parameters" if are_parameters else "gradients")
        with self._lock:
            self._idle_steps = 0
            if content != self._sums.content:
                self._finish_for_manager()
                self._sums.content = content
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

    def _rule_for(self, content: Content, n: int) -> str:
        if self._given_rule is not None:
            return self._given_rule
        assert self._step.against is not None
        rule = _C.rule_against(self._step.against, max(1, n))
        if content != "gradients" and self._has_low_threshold() and alters_only_outliers(rule):
            return core_rule(f"{rule.removesuffix(')')},threshold={_OUTER_THRESHOLD})").text
        return rule

    def _has_low_threshold(self) -> bool:
        is_chosen = self._given_rule is None and self._step.against == "faults"
        return is_chosen and self._local_steps >= _MANY_STEPS

    def _finish_for_manager(self) -> None:
        if (error := self._finish()) is not None:
            self._manager.report_error(error)

    @contextmanager
    def _as_one(self, content: Content, local_steps: int) -> Iterator[None]:
        """Makes the sums that start in this context one outer step."""
        self._outer_step, self._local_steps = content, local_steps
        try:
            yield
        finally:
            self._outer_step = None
        with self._lock:
            try:
                self._sums.send()
            except Exception as error:  # The next wait raises it, and torchft skips the step.
                self._end(error)

    def _is_count(self, tensor: torch.Tensor, is_sum: bool) -> bool:
        """Returns whether a sum or an average must be exact.

        All groups must agree, so the answer never depends on values. torchft's own wrappers reduce
        in a backward pass or an outer step.
        """
        if self._outer_step or is_in_backward() or isinstance(tensor, torch.nn.Parameter):
            return False
        if tensor.numel() <= (_MAX_COUNTS if is_sum else 1):
            gradients = (p.grad for p in self._small_parameters if type(p.grad) is torch.Tensor)
            return all(gradient.data_ptr() != tensor.data_ptr() for gradient in gradients)
        if is_sum and not self._has_warned:
            self._has_warned = True
            logging.getLogger("byzccl").warning(
                "byzccl takes a floating-point sum of more than %d elements for a gradient, and "
                "applies the rule. If this one of shape %s holds counts, use an integer dtype. If "
                "it is a gradient, ReduceOp.AVG turns this warning off",
                _MAX_COUNTS,
                list(tensor.shape),
            )
        return False

    @functools.cached_property
    def _small_parameters(self) -> list[torch.Tensor]:
        """A Manager does not know its model, nor a gradient its parameter. This searches once."""
        found = (each for each in gc.get_objects() if issubclass(type(each), torch.nn.Parameter))
        return [parameter for parameter in found if parameter.data.numel() <= _MAX_COUNTS]

    def _ignored(self) -> Sequence[int]:
        quorum, selections = self._quorum, self._selections
        if quorum is None or selections is None or quorum.members != selections.members:
            return ()
        return selections.ignored

    def _finish(self) -> Exception | None:
        """Writes the results of all sums in flight. Returns their error, which each also keeps."""
        with self._lock:
            selections, step = self._selections, self._manager.current_step()
            try:
                for explain in self._sums.finish():
                    if selections is not None:
                        report = explain(selections.schedule.measures(step))
                        selections.uncommitted.append(Selected(step, report))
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


def _sums_for(
    manager: Manager, group: RobustProcessGroup, algorithm: str | None, sketch_seed: int | None
) -> Sums:
    if algorithm is None:
        # Each rank gets all vectors in a ring too. These options reject a sketch_seed.
        options = CommunicatorOptions("ring", sketch_seed=sketch_seed)
        return GatheredSums(manager._pg, group._rule_for, options)
    if text_of(algorithm, "algorithm") != "sketched":
        raise InvalidArgument(
            f'algorithm must be "sketched" or None under torchft, got {algorithm!r}'
        )
    options = CommunicatorOptions(algorithm, manager._timeout, sketch_seed=sketch_seed)
    # The Manager would catch a later error and skip every step.
    n = manager._min_replica_size
    rule = group._rule_for("gradients", n)
    try:
        core_rule(rule).plan(n)
    except InvalidArgument as error:
        raise InvalidArgument(f"min_replica_size={n} does not suit the rule: {error}") from None
    try:
        core_rule(rule).check_ranks(n, options._core())
    except InvalidArgument as error:
        raise InvalidArgument(
            f"the algorithm sketched cannot run {rule}: leave out `algorithm` and `against`, or "
            "use a rule whose result is one weighted sum, such as clipped_mean(f=1)"
        ) from error
    device = torch.device("cuda" if "nccl" in manager._pg.getBackendName() else "cpu")
    return SketchedSums(group._rule_for, options, device, group._step._lowers_f, group._widens)


@functools.cache
def _mark_outer_steps() -> None:
    """Wraps the methods in which LocalSGD and DiLoCo start their sums, which have no hook."""

    def mark(owner: type, name: str, content: Content) -> None:
        @around(owner, name)
        def marked(method: Any, self: Any) -> Any:
            if not isinstance(group := self._manager._pg, RobustProcessGroup):
                return method(self)
            with group._as_one(content, self._sync_every):
                return method(self)

    mark(local_sgd.LocalSGD, "_average", "parameters")
    mark(local_sgd._StreamingDiLoCoFragment, "_average_grads", "changes")


def _route_sums(manager: Manager, group: RobustProcessGroup) -> None:
    """Tells `group` what each sum of the Manager stands for.

    The group computes an average itself, because the Manager divides only if its caller waits.
    """

    @around(manager, "allreduce")
    def routed(
        allreduce: Any,
        tensor: torch.Tensor,
        should_quantize: bool = False,
        reduce_op: object = ReduceOp.AVG,
    ) -> Any:
        # Without Triton, torchft ignores should_quantize. It would catch an error of the group.
        if should_quantize and torchft.manager.IS_TRITON_AVAILABLE:
            raise InvalidArgument(
                "byzccl does not support should_quantize=True: torchft adds quantized gradients "
                "itself, so they would bypass the rule"
            )
        is_sum, is_average = reduce_op == ReduceOp.SUM, reduce_op == ReduceOp.AVG
        if not ((is_sum or is_average) and tensor.is_floating_point() and manager._pg is group):
            return allreduce(tensor, should_quantize, reduce_op)
        if group._is_count(tensor, is_sum):
            token = _request.set("exact")
        else:
            token, reduce_op = _request.set("sum" if is_sum else "average"), ReduceOp.SUM
        try:
            return allreduce(tensor, should_quantize, reduce_op)
        finally:
            _request.reset(token)


class Robust(_robust.Robust):
    """The reports, counts and suspects of a Manager's committed steps.

    They number the replica groups by their rank in the current quorum, and a record's `host`
    includes the `replica_id`. When a group joins, leaves or restarts, all counts and records begin
    again and no group stays ignored. `rule`, `weights` and `participating` cannot be changed.
    """

    def __init__(self, manager: Manager, group: RobustProcessGroup) -> None:
        self._group = group
        self._selections = group._selections = _Selections(self._check_measuring)
        least = 1 if group._given_rule else LEAST_MAJORITY
        rows = range(max(least, manager._min_replica_size))
        rule = group._rule_for("gradients", len(rows))
        super().__init__(self._selections, [], rule, group._step, len(rows))
        unknown = tuple(Machine.parse("") for _ in rows)
        before_quorum = Voters(0, False, lambda: rows, unknown, HashStore(), "replica")
        self.watch = Watch(self, self._selections, before_quorum, on_exceed="warn")
        self._default_watch = weakref.ref(self.watch)
        self._is_first_commit = self._has_warned = False
        self._follow(manager)

    @property  # type: ignore[misc]
    def rule(self) -> str:
        """The rule's canonical text. Under `against`, it is that for the current quorum."""
        return self._group._rule_for(self._group._sums.content, len(self.watch.voters.machines))

    # tests/released/check.py reads this source without base classes, so it needs the next three.
    @property
    def enforce(self) -> bool:
        """Always True: gradients are the rule's result."""
        return super().enforce

    def report(self) -> Report | None:
        """Returns the report of the last committed step's last selection; None before the first."""
        return super().report()

    def suspects(self) -> tuple[RankRecord, ...]:
        """Returns the replica groups that are currently suspects, like `watch.suspects()`."""
        return super().suspects()

    def state_dict(self) -> dict[str, Any]:
        """Returns an empty dict, because nothing outlasts a quorum."""
        return {}

    def _load(self, state: Mapping[str, Any]) -> None:
        """There is nothing to load."""

    def probe(self, loss: object = None, batch: object = None) -> NoReturn:
        """Raises InvalidArgument, because a probe needs a fixed set of ranks."""
        raise InvalidArgument(_C.describe_refusal(["is_torchft", "probes"]))

    def _follow(self, manager: Manager) -> None:
        """Runs the watch before each quorum, and gives it the selections of each committed step."""

        @around(manager, "start_quorum")
        def watched_start(start_quorum: Any, *arguments: Any, **keywords: Any) -> None:
            self._selections.uncommitted.clear()
            self._group._sums.begin_step()
            self._is_first_commit = True
            self.watch.look()
            start_quorum(*arguments, **keywords)

        @around(manager, "should_commit")
        def watched_commit(should_commit: Any, *arguments: Any, **keywords: Any) -> bool:
            quorum = self._group._quorum
            if quorum is not None and quorum.members != self._selections.members:
                if self._group._has_low_threshold() and self.watch is self._default_watch():
                    self.watch.limits = Limits(_OUTER_THRESHOLD)
                self._restart_watch(quorum.voters, reopens=not self.watch._closed)
                self._selections.renumber(quorum.members)
            commits: bool = should_commit(*arguments, **keywords)
            if commits:
                self._selections.commit()
                self._check_bypass()
            return commits

    def _check_bypass(self) -> None:
        """Each optimizer commits separately, so only the first commit of a step is counted."""
        self._group._idle_steps += self._is_first_commit
        self._is_first_commit = False
        if self._group._idle_steps > _IDLE_STEPS and not self._has_warned:
            self._has_warned = True
            coverage.warn_of_bypass(
                "torchft commits steps",
                "Call the wrapped model and not its `module`, or average the gradients with "
                "manager.allreduce()",
            )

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
    rule: RuleLike = DEFAULT_RULE,
    *,
    against: str | None = None,
    algorithm: str | None = None,
    sketch_seed: int | None = None,
) -> Robust:
    """Makes `manager` reduce gradients with `rule`. Call it before the manager's first step.

        manager = Manager(pg=ProcessGroupGloo(), min_replica_size=4, use_async_quorum=False, ...)
        robust = robustify(manager, against="faults")
        model = DistributedDataParallel(manager, net, bucket_cap_mb=4096)

    The rule selects once over all sums that were started before one of them is awaited. Under
    DiLoCo that is a whole fragment, and under torchft's DDP it is one bucket. Under LocalSGD
    the rule sees only how the groups' parameters differ, not how large they are.

    Counts are exact: a single number, and a ReduceOp.SUM of at most 64 elements, unless it is a
    parameter's gradient or is reduced in a backward pass. Give larger counts an integer dtype.

    Reports and the watch cover the committed steps, and restart when the quorum's members change.
    If a group has several ranks, each selects and watches separately, and the first logs.

    `against` chooses the rule for the size of each quorum, without momentum. Against "faults" the
    algorithm is "sketched", and outer steps of DiLoCo and LocalSGD with a `sync_every` of 10 or
    more have the threshold 2, also in the default watch. Healthy groups with shuffled data stay
    below that, but a group whose data differ may not.

    Without `algorithm`, each group gathers the tensors of all others, and combines those of one
    selection in the widest of their dtypes. BYZCCL_ALGORITHM does not apply.

    With `algorithm="sketched"`, a group sends about as much as in a plain all-reduce, but the code
    of every group is trusted; byzccl.options.CommunicatorOptions describes it and `sketch_seed`.
    guarded_mean and clipped_mean then decide for each tensor of a gradient, within a budget for the
    whole step, and once for each outer step. All groups must wait after the same sums, or the step
    is skipped. A group is ignored if its own watch ignores it. A rule that this algorithm cannot
    run among `min_replica_size` groups raises InvalidArgument.

    Raises InvalidArgument if the Manager has an asynchronous quorum and copies the model of one
    replica group to the others in the first step: that step would have a single vote, which
    only against="faults" accepts.
    `manager.allreduce` raises InvalidArgument for a quantized reduction, and `manager.start_quorum`
    raises SuspectError if byzccl.watch() asks for that.
    """
    if manager._use_async_quorum and manager._init_sync and against != "faults":
        raise InvalidArgument(
            "the first step of this Manager has one participant, too few for a rule: give it "
            "use_async_quorum=False, or init_sync=False if all replica groups start alike"
        )
    manager._pg = group = RobustProcessGroup(
        manager, rule, against=against, algorithm=algorithm, sketch_seed=sketch_seed
    )
    return Robust(manager, group)
