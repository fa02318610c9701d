# SPDX-License-Identifier: MIT
"""Robust gradients among the replica groups of torchft.

Replica groups join and leave, and each decides by itself whether it commits a step. Their watches
may therefore differ, so a result depends only on what the groups send, never on a local history.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

import torch
from torch.distributed import AllreduceOptions, HashStore, ReduceOp, Work

from byzccl import _C
from byzccl._base.machine import Machine, node_name
from byzccl._base.may_differ import MayDiffer
from byzccl._base.settings import OnFault, settings_of
from byzccl._collectives.voters import Voters
from byzccl._messages import say
from byzccl._monitor.job import Selected
from byzccl._monitor.model import WeakModel
from byzccl._monitor.watch.rule_traits import measures_ranks
from byzccl._monitor.watch.suspicion import RankRecord
from byzccl._rules.report import Report
from byzccl._rules.rule import RuleLike
from byzccl._training import robust as _robust
from byzccl._training import setting
from byzccl.errors import InvalidArgument, TransportError
from byzccl.integrations._needs import needs
from byzccl.integrations._torchft.counts import Counts
from byzccl.integrations._torchft.rules import OUTER_THRESHOLD, Rules, sums_for
from byzccl.integrations._torchft.selections import Quorum, Selections, machine_of
from byzccl.integrations._torchft.sums import Content, GatheredSums
from byzccl.integrations._torchft.work import Outcome, Sum
from byzccl.integrations._wrapping import around
from byzccl.options import (
    LEAST_MAJORITY,
)

with needs("torchft"):
    from torchft.manager import REPLICA_ID_KEY, Manager
    from torchft.process_group import ProcessGroupWrapper, create_store_client

    from byzccl.integrations._torchft.manager import (
        check_manager,
        mark_outer_steps,
        request,
        route_sums,
    )
    from byzccl.integrations._torchft.replicas import GroupReplicas

_IDLE_STEPS = 3
"""So many commits in a row without a rule cause a warning. A single one may only heal a group."""


class RobustProcessGroup(ProcessGroupWrapper):
    """A Manager's process group whose floating-point sums are n times the robust aggregate.

    Each replica group that participates in the step has one vote. Recovering and spare replica
    groups do not vote. allreduce() only starts to send. The first wait completes all sums that are
    in flight. Communication failures are left to torchft. robustify() describes the arguments.
    """

    def __init__(
        self,
        manager: Manager,
        rule: RuleLike | None = None,
        *,
        against: str | None = None,
        algorithm: str | None = None,
        sketch_seed: int | None = None,
        model: torch.nn.Module | None = None,
        ceiling: float | None = None,
    ) -> None:
        check_manager(manager)
        super().__init__(pg=manager._pg)
        self._manager = manager
        self._model, self._counts = model, Counts(model)
        self._rules = Rules(rule, against, ceiling)
        self._announced = 0
        """The size of the quorum whose setting was logged last."""
        self._quorum: Quorum | None = None
        self._selections: Selections | None = None
        """Receives the reports, if robustify() made this group."""
        self._sums = sums_for(manager, self._rules, algorithm, sketch_seed)
        self._outcome = Outcome()
        self._lock = threading.RLock()  # torchft calls configure() on a thread of its own.
        self._outer_step: Content | None = None
        self._idle_steps = 0
        mark_outer_steps(RobustProcessGroup)
        route_sums(manager, self, self._is_count)

    def configure(
        self, store_addr: str, replica_id: str, rank: int, world_size: int, *rest: Any, **named: Any
    ) -> None:
        """Joins a new quorum, and learns the names of its members."""
        self._leave("the quorum changed during this reduction")
        super().configure(store_addr, replica_id, rank, world_size, *rest, **named)
        manager, rows = self._manager, range(world_size)
        store = create_store_client(f"{store_addr}/byzccl", manager._timeout)
        own = f"{manager._store.get(REPLICA_ID_KEY).decode()} {node_name()}"
        store.set(f"member/{rank}", own)
        members = tuple(store.get(f"member/{row}") for row in rows)
        machines, is_first = tuple(map(machine_of, members)), manager._group_rank == 0
        hosts = tuple(Machine(machine.host.rpartition(" ")[2]) for machine in machines)
        voters = Voters(rank, is_first, lambda: rows, machines, store, "replica", devices=hosts)
        self._sums.connect(voters)
        self._quorum = Quorum(members, voters)
        if world_size != self._announced:
            self._announced = world_size
            rule, options = self._rules.rule_for("gradients", world_size), self._sums.options
            setting.announce(setting.Setting(rule, options, self._rules.step), voters)

    def abort(self, errored: bool = True) -> None:
        self._sums.abort("the process group was aborted")
        super().abort(errored)

    def shutdown(self) -> None:
        self._leave("the process group was shut down")
        super().shutdown()

    def allreduce(self, tensors: list[torch.Tensor], opts: AllreduceOptions | ReduceOp) -> Work:
        operation: object = opts if isinstance(opts, ReduceOp) else opts.reduceOp
        is_exact = request.get() == "exact" or not all(t.is_floating_point() for t in tensors)
        if operation != ReduceOp.SUM or is_exact:
            work: Work = super().allreduce(tensors, opts)
            return work
        # The Manager divides by this number, regardless of how many groups voted.
        factor = 1 if request.get() == "average" else self._manager.num_participants()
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
            return Sum(list(tensors), self._outcome, self._finish)

    def errored(self) -> Exception | None:
        """The Manager calls this before a commit, so it finishes the sums that nobody awaited."""
        error: Exception | None = self._finish() or self.parent.errored()
        return error

    def _finish_for_manager(self) -> None:
        if (error := self._finish()) is not None:
            self._manager.report_error(error)

    @contextmanager
    def _as_one(self, content: Content, local_steps: int) -> Iterator[None]:
        """Makes the sums that start in this context one outer step."""
        self._outer_step, self._rules.local_steps = content, local_steps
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
        return self._outer_step is None and self._counts.is_count(tensor, is_sum)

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
        outcome, self._outcome = self._outcome, Outcome()
        outcome.error, outcome.is_done = error, True

    def _leave(self, reason: str) -> None:
        self._sums.abort(reason)  # A thread that waits for the sums holds the lock.
        with self._lock:
            self._sums.close()
            self._quorum = None
            self._end(TransportError(reason))


class Robust(_robust.Robust):
    """The reports, counts and suspects of a Manager's committed steps.

    They number the replica groups by their rank in the current quorum, and a record's `host`
    includes the `replica_id`. When a group joins, leaves or restarts, all counts and records begin
    again and no group stays ignored. `rule`, `weights` and `participating` cannot be changed.
    """

    def __init__(self, manager: Manager, group: RobustProcessGroup) -> None:
        self._group = group
        self._selections = group._selections = Selections(
            self._check_measuring, manager.current_step
        )
        least = 1 if group._rules.given_rule else LEAST_MAJORITY
        rows = range(max(least, manager._min_replica_size))
        rule = group._rules.rule_for("gradients", len(rows))
        super().__init__(self._selections, [], rule, group._rules.step, len(rows))
        unknown = tuple(Machine.parse("") for _ in rows)
        before_quorum = Voters(0, False, lambda: rows, unknown, HashStore(), "replica")
        self._begin_job(self._selections, before_quorum)
        self._is_first_commit = self._has_warned = False
        self._follow(manager)

    @property  # type: ignore[misc]
    def rule(self) -> str:
        """The rule's canonical text. Under `against`, it is that for the current quorum."""
        return self._group._rules.rule_for(
            self._group._sums.content, len(self.watch.voters.machines)
        )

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
        model = None if self._group._model is None else WeakModel(self._group._model)
        self._replicas: GroupReplicas | None = None
        self._job.starts_log_early = False  # The voters are unknown until the first quorum.
        # A group that has recovered from another has not seen that one's optimizer steps.
        self._job.optimizers.resume(None)
        if model is None:
            self._job.optimizers.follow(self, set)
        else:
            self._job.describe(model)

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
                if self._group._rules.has_low_threshold() and not self.watch._has_given_threshold:
                    self.watch.limits = self.watch.limits._replace(threshold=OUTER_THRESHOLD)
                self._restart_watch(quorum.voters, reopens=self._job.is_watched)
                self._selections.renumber(quorum.members)
                # Under DiLoCo and LocalSGD, the replicas differ whenever a quorum begins.
                if model is not None and self._group._sums.content == "gradients":
                    self._replicas = GroupReplicas(manager, model, self._replicas)
                    self._job.monitor.add(self._replicas)
            heals = self._replicas is not None and self._replicas.prevent_commit()
            commits: bool = should_commit(*arguments, **keywords)
            if heals:
                self._selections.skipped = manager.current_step()
            if commits or heals:  # All watches must get the verdicts in the same step.
                self._selections.commit()
                self._check_bypass()
            return commits

    def _check_bypass(self) -> None:
        """Each optimizer commits separately, so only the first commit of a step is counted."""
        self._group._idle_steps += self._is_first_commit
        self._is_first_commit = False
        if self._group._idle_steps > _IDLE_STEPS and not self._has_warned:
            self._has_warned = True
            say("reduction-bypassed", optimizer="an optimizer of torchft", case="torchft")

    def _check_measuring(self) -> None:
        voters = self.watch.voters
        if isinstance(self._group._sums, GatheredSums) or measures_ranks(
            self.rule, len(voters.machines)
        ):
            return
        raise InvalidArgument(
            'measure_every does not apply to algorithm="sketched" under torchft: it takes a second '
            "reduction, which groups with different watches would not all join. Use a rule that "
            "measures distances, such as clipped_mean(f=1)"
        )

    def _restart_watch(self, voters: Voters, reopens: bool) -> None:
        """The user may hold the watch, so it keeps its identity."""
        self.watch._close_for_restart()
        self._selections.ignored = ()
        self._job.exclusions.clear(len(voters.machines))
        if reopens:
            self._job.regroup(voters)
            self._job.optimizers.resume(None)
            self.watch._reopen()


def robustify(
    manager: Manager,
    rule: RuleLike | None = None,
    *,
    against: str | None = None,
    algorithm: str | None = None,
    sketch_seed: int | None = None,
    model: torch.nn.Module | None = None,
    verify_every: int | None = None,
    ceiling: float | None = None,
    save_operands: str | os.PathLike[str] | None = None,
    log: str | os.PathLike[str] | None = None,
    may_differ: MayDiffer = None,
    exclude_file: str | os.PathLike[str] | None = None,
    on_fault: OnFault | None = None,
    discard_non_finite: bool | None = None,
) -> Robust:
    """Makes `manager` reduce gradients with `rule`. Call it before the manager's first step.

        manager = Manager(pg=ProcessGroupGloo(), min_replica_size=4, use_async_quorum=False, ...)
        robust = robustify(manager, model=net)
        model = DistributedDataParallel(manager, net, bucket_cap_mb=4096)

    The rule selects once over all sums that were started before one of them is awaited. Under
    DiLoCo that is a whole fragment, and under torchft's DDP it is one bucket. Under LocalSGD
    the rule sees only how the groups' parameters differ, not how large they are.

    Counts are exact: a single number, and a ReduceOp.SUM of at most 64 elements, unless it is a
    parameter's gradient or is reduced in a backward pass. Any other ReduceOp.SUM of floats raises
    InvalidArgument: average such a gradient, and give such counts an integer dtype.
    `model` is the module with those parameters. Without it, the first such sum searches all of
    Python's objects for parameters, and those that are created later are missed.

    Reports and the watch cover the committed steps, and restart when the quorum's members change.
    If a group has several ranks, each selects and watches separately, and the first logs.
    byzccl.ddp.robustify describes the keywords from `verify_every` on. Here,
    `discard_non_finite` acts only on the optimizer's step, and not on the reduction.
    Replicas are compared only with `model`, apart from `may_differ`. A damaged group skips a
    commit, and torchft heals it, which overwrites all of its state.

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
    check_manager(manager)
    threat = Rules(rule, against, ceiling).step.against
    if manager._use_async_quorum and manager._init_sync and threat != "faults":
        raise InvalidArgument(
            "the first step of this Manager has one participant, too few for a rule: give it "
            "use_async_quorum=False, or init_sync=False if all replica groups start alike"
        )
    health = {
        "threat": threat, "verify_every": verify_every, "save_operands": save_operands,
        "exclude_file": exclude_file, "on_fault": on_fault, "may_differ": may_differ, "log": log,
        "discard_non_finite": discard_non_finite,
    }  # fmt: skip
    settings_of(health)  # It must fail before the manager is changed.
    manager._pg = group = RobustProcessGroup(
        manager,
        rule,
        against=against,
        algorithm=algorithm,
        sketch_seed=sketch_seed,
        model=model,
        ceiling=ceiling,
    )
    return Robust(manager, group)._configure(health)
