# SPDX-License-Identifier: MIT
"""Runs the selections of FSDP2, HSDP and the adapters, and keeps their reports and errors."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace

import torch

from byzccl import _C
from byzccl._base.operands import as_real
from byzccl._collectives import capture, injection
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.pending import Pending
from byzccl._monitor.watch.rank_watch import Watch
from byzccl._rules.report import Report, read
from byzccl._rules.rule import RuleLike, core_rule
from byzccl.errors import Error, InvalidArgument, TransportError
from byzccl.fsdp._passes import Passes
from byzccl.fsdp._series import Series
from byzccl.fsdp._watch import WatchedSelections
from byzccl.options import CommunicatorOptions, StepOptions

Wait = Callable[[], bool]
"""Waits for a selection, on a GPU in the order of the current stream. Returns whether it succeeded.

All ranks must call these functions in the same order, once each.
"""


def _refuse_capture() -> None:
    raise capture.refusal("of this framework, only of DDP and FSDP2")


class Selections:
    """The rule among one set of voters, and the reports of its selections by name."""

    def __init__(
        self, rule: RuleLike, n: int, voter: int, options: CommunicatorOptions, step: StepOptions
    ) -> None:
        """`voter` is this process's index among the n voters."""
        self.n = n
        self.name = ""
        """That of a selection over all parameters of these voters."""
        self._options = options
        subgroups = _C.count_subgroups(options._core(), n * options.parts)
        self._compared = range(voter % subgroups, n, subgroups)
        self._is_captured = False
        self.step = step
        self._ordinary: dict[int, _C.Ballot | None] = {}
        """What ordinary_ballot() has returned in this step, for each communicator."""
        self.rule = ""
        """The rule's canonical text."""
        self.use_rule(core_rule(rule))
        self._widened_rule = self.rule if step._widens else None
        self._isolating_rule = self.rule if step._is_recipe else None
        self.non_finite = _C.NonFiniteGradients()
        self.tally = _C.StepStatistics(len(self._compared))
        self.watched = WatchedSelections(self.tally)
        self.budgets = [_C.StepBudget()]
        """The step's budget for each communicator."""
        self.histories: dict[str, _C.HistoryFilter] = {}
        """The history filter of each selection that has one, by name."""
        self._series: defaultdict[int, Series] = defaultdict(Series)
        self.may_narrow = False
        """Whether this rank's gradients may stay in 16 bits in the present step."""
        self._voter = voter // subgroups
        self.passes = Passes()
        self._tamper = injection.current().tamper
        self._pending: dict[str, _C.Pending] = {}
        self.of_step: dict[str, _C.Pending] = {}
        """The selections since begin_step(), by name."""
        self.before_capture: Callable[[], None] = _refuse_capture
        """Called before each reduction that a CUDA graph captures."""
        self._captured: list[tuple[str, _C.Pending]] = []
        self._device = torch.device("cpu")

    def use_rule(self, rule: _C.Rule) -> None:
        """Sets the rule for later selections. Raises InvalidArgument if it is unusable here."""
        rule.check_ranks(self.n * self._options.parts, self._options._core())
        _C.check_training(is_sharded=True, rule=rule, voters=len(self._compared))
        if self._is_captured and rule.text != self.rule:
            raise capture.unchangeable("the rule")
        self.rule, self.parsed_rule = rule.text, rule
        self._ordinary.clear()

    @property
    def may_isolate(self) -> bool:
        """Whether the rule is that of a recipe, and not one that the user has chosen."""
        return self.rule == self._isolating_rule

    @property
    def is_tampered(self) -> bool:
        """Whether begin() lets an injected fault change the gradient."""
        return self._tamper is not None

    def use_vote(self, participates: bool, weight: float | None) -> None:
        """Sets this rank's vote in later selections. Raises InvalidArgument after a capture."""
        step = replace(self.step, participating=participates, weights=weight)
        if self._is_captured and step != self.step:
            raise capture.unchangeable("weights and participating")
        self.step = step
        self._ordinary.clear()

    def report(self) -> _C.Report | None:
        return self.tally.last()

    def counts(self) -> _C.StepCounts:
        return self.tally.counts()

    def follow_replays(self, communicators: Sequence[Communicator], watch: Watch | None) -> None:
        """Prepares for a CUDA graph's capture. Raises InvalidArgument if an option forbids it."""
        if self._is_captured:
            return
        for communicator in communicators:
            communicator._open().check_capture()
        if self._tamper is not None:
            raise capture.needs_host("tamper")
        if len(communicators) > 1 or watch is None:
            raise capture.refusal("of parameters that are sharded over several process groups")
        watch._follow_replays()
        self.watched.is_captured = True
        self.tally.follow_replays(communicators[0]._open())
        self._is_captured = True

    def ballot(self, communicator: int = 0, name: str = "") -> _C.Ballot:
        """Returns this rank's ballot for the next selection on the communicator of that index."""
        widens = self.rule == self._widened_rule
        budget = self.budgets[communicator]
        return self.step._ballot(True, self.watched.ignored, budget, widens, self.history(name))

    def history(self, name: str) -> _C.HistoryFilter | None:
        """Returns the filter of the selection `name`, or None without the option `history`."""
        if name not in self.histories and (history := self.step._new_history()):
            self.histories[name] = history
        return self.histories.get(name)

    def measuring_ballot(self) -> _C.Ballot:
        """Ranks that stay out of the step are not measured, but ignored ones are."""
        step = self.step
        return _C.Ballot(step.participating, step.weights, step.weight_cap, lowers_f=True)

    def begin_step(self) -> None:
        """Makes the next selection the first of its step. A step that never ends has no limit."""
        self.watched.end_step()
        self.of_step.clear()
        self._ordinary.clear()
        for budget in self.budgets:
            budget.begin_step()
        for series in self._series.values():
            series.begin_step()

    @property
    def waits_for_hosts(self) -> bool:
        """Whether the hosts audit or filter each reduction, so that a wait takes many rounds."""
        return self.step.history or self._options.integrity == "audited"

    def begin(self, gradient: torch.Tensor) -> None:
        """Called before `gradient` is sent. An injected fault changes it here."""
        self.passes.enter()
        if self._tamper is not None:
            try:
                self._tamper(gradient)
            except Exception as error:  # the other ranks still wait for this gradient
                self.passes.fail_later(error)
        self._device = gradient.device

    def start(
        self,
        name: str,
        communicator: Communicator,
        gradient: torch.Tensor,
        factor: float = 1,
        shard: torch.Tensor | None = None,
        *,
        index: int = 0,
        records_stream: bool = True,
        discards_input: bool = False,
        in_series: bool = False,
    ) -> Wait:
        """Starts an all-reduce of `gradient`, or a reduce-scatter into `shard`, which may be in it.

        The result is `factor` times the aggregate, or NaN if the reduction fails. `index` is that
        of the communicator among the model's. `records_stream` is as in Pending._wait(). With
        `discards_input`, a reduce-scatter may overwrite all of `gradient`. The calls with
        `in_series` share the agreements of their step on GPUs, if they repeat the step before.
        """
        result = gradient if shard is None else shard
        is_overwritten = result.untyped_storage() is gradient.untyped_storage()
        needs_copy = is_overwritten and self.watched.measuring() is not None
        copy = gradient.clone() if needs_copy else gradient

        def reduce(rule: str, ballot: _C.Ballot) -> Pending:
            if in_series and self.watched.measuring() is None and not self.non_finite.isolates:
                self._announce_series(ballot, index, as_real(gradient), as_real(result))
            if shard is None:
                return communicator._all_reduce(gradient, rule, None, ballot)
            ballot.discards_input = discards_input and self.watched.measuring() is None
            return communicator._reduce_scatter(shard, gradient, rule, ballot)

        def measure(rule: str) -> Pending:
            ballot = self.measuring_ballot()
            if shard is None:
                return communicator._all_reduce(copy, rule, None, ballot)
            ballot.discards_input = discards_input
            return communicator._reduce_scatter(torch.empty_like(shard), copy, rule, ballot)

        started: Future[Pending] = Future()
        try:
            if capture.is_capturing(self._device):
                self.before_capture()
            started.set_result(reduce(self.rule, self.ballot(index, name)))
        except Error as error:  # The other ranks learn of it when they wait, so raise it there too.
            started.set_exception(error)

        def wait() -> bool:
            succeeded = self.select(name, started.result, measure, records_stream)
            if not succeeded:
                result.fill_(torch.nan)
            elif factor != 1:
                result.mul_(factor)
            return succeeded

        return wait

    def _announce_series(
        self, ballot: _C.Ballot, index: int, gradient: torch.Tensor, result: torch.Tensor
    ) -> None:
        if gradient.is_cuda and not self._options.planned:
            ballot.set_layout(self._series[index].add(gradient, result.dtype, self.may_narrow))

    def ordinary_ballot(self, index: int, gradient: torch.Tensor) -> _C.Ballot | None:
        """Returns the ballot for scatter(), or None if this step needs begin() and start().

        It decides once in each step, for the communicator of that index.
        """
        if index not in self._ordinary:
            ballot, self._device = None, gradient.device
            is_special = self.waits_for_hosts or self.is_tampered or self.watched.measuring()
            if not is_special and not capture.is_capturing(self._device):
                ballot = self.ballot(index)
                ballot.discards_input = True
            self._ordinary[index] = ballot
        return self._ordinary[index]

    def scatter(
        self,
        name: str,
        communicator: Communicator,
        gradient: torch.Tensor,
        factor: float,
        shard: torch.Tensor,
        index: int,
        ballot: _C.Ballot,
    ) -> None:
        """Does what start() and its Wait do for FSDP's own buffers, with an ordinary_ballot().

        It runs for each group in each step, so it leaves out what only other calls need.
        """
        try:
            self._announce_series(ballot, index, gradient, shard)
            pending = communicator._reduce_scatter_buffers(
                shard, gradient, self.parsed_rule, ballot
            )
            pending._wait(records_stream=False)
            self._count(name, pending._core)
        except Error as error:
            self.fail(error)
            shard.fill_(torch.nan)
            return
        self._pending[name] = self.of_step[name] = pending._core
        if factor != 1:
            shard.mul_(factor)

    def _count(self, name: str, pending: _C.Pending, measured: _C.Pending | None = None) -> None:
        """It may read earlier reports, and raise their errors."""
        begins_step = self.watched.count_selection()
        is_late = self._device.type != "cpu"
        self.tally.add(pending, measured, name, self._voter, begins_step, is_late)

    def count_alone(self) -> None:
        """Records a step of a single rank, which has nothing to reduce."""
        if self.watched.count_selection():
            self.tally.add_alone(self.parsed_rule)

    def select(
        self,
        name: str,
        reduction: Callable[[], Pending],
        measure: Callable[[str], Pending],
        records_stream: bool = True,
    ) -> bool:
        """Waits for `reduction()`, records its report, and returns whether it succeeded.

        If the watch needs distances in this step, `measure(rule)` runs a second reduction on
        copies of the same gradients. `records_stream` is as in Pending._wait().
        """
        measured = None
        try:
            captures = capture.is_capturing(self._device)
            if captures:
                self.before_capture()
            pending = reduction()
            pending._wait(records_stream)
            if (rule := self.watched.measuring()) is not None:
                measured = measure(rule)
                measured._wait(records_stream)
            self._count(name, pending._core, None if measured is None else measured._core)
        except Error as error:
            self.fail(error)
            return False
        if captures:
            self._captured.append((name, pending._core))
        else:
            self._pending[name] = self.of_step[name] = pending._core
        return True

    def fail(self, error: Error) -> None:
        """Raises the error of a reduction at the end of the backward pass, if that is safe."""
        if isinstance(error, TransportError):
            self.passes.error = error
            raise error  # at once: FSDP's next all-gather might wait for a lost rank
        self.passes.fail_later(error)

    def reports(self) -> dict[str, Report]:
        last = {name: pending.report() for name, pending in self._pending.items()}
        if self._captured:
            self.tally.last()  # It waits for the replays.
        for name, pending in self._captured:
            with suppress(InvalidArgument):  # Its graph has not been replayed yet.
                replayed = pending.report()
                if name not in last or replayed.step > last[name].step:
                    last[name] = replayed
        return {name: read(each) for name, each in last.items()}
