# SPDX-License-Identifier: MIT
"""The Robust of FSDP2, HSDP and the frameworks that reduce in buckets, and how it is made."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from byzccl import _C
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.voters import MeshCommunicator, Voters, ranks
from byzccl._monitor.model import WeakModel
from byzccl._monitor.optimizers import ModelOptimizers
from byzccl._monitor.sources.update_guard import UpdateGuard
from byzccl._rules.report import Report
from byzccl._torch.fsdp_groups import ParameterGroup
from byzccl._training import robust as _robust
from byzccl._training import robust_state, setting
from byzccl.errors import Error
from byzccl.fsdp._expert_checks import ExpertReports
from byzccl.fsdp._experts import ExpertSelections, check_vote
from byzccl.fsdp._selections import Selections
from byzccl.options import StepOptions


class Robust(_robust.Robust):
    """The robust gradient reduction of one FSDP2 or HSDP model.

    Under FSDP the rule selects in each reduce-scatter: once for every parameter group, over the
    gradients of all ranks. Under HSDP it selects once per backward pass, over the gradients of all
    replicas (docs/guide/training.md has exceptions). With `mean` a step equals FSDP's own up to
    rounding.

    Experts on a smaller mesh have selections among their own replicas. Those of this rank's experts
    appear in reports() and `altered`, which therefore differ between ranks. Everything else refers
    to the voters of the largest mesh (docs/guide/training.md).

    A failed reduction raises its error from `backward()`, and stores it in `error`. The gradients
    of that step are unspecified, so skip the optimizer's step. The next step begins cleanly, unless
    the error was a TransportError: then rebuild the model.
    """

    def __init__(
        self,
        selections: Selections,
        communicators: Sequence[Communicator],
        voters: Voters | None,
    ) -> None:
        """`voters` is None if the voters differ between selections."""
        super().__init__(selections, communicators, selections.rule, selections.step, selections.n)
        self.communicators = self._communicators
        """One communicator for each mesh whose ranks share parameters."""
        self._selections = selections
        self._experts: list[ExpertSelections] = []
        if voters is not None:
            self._begin_job(selections.watched, voters)

    def _guard_without_monitor(self, model: WeakModel) -> None:
        watched = self._selections.watched
        optimizers = ModelOptimizers(lambda: watched.begun)
        optimizers.follow(model.root(), model.parameter_ids)
        self._update_guard = UpdateGuard(optimizers, self.enforce)

    def _add_experts(self, communicator: Communicator) -> Selections:
        """Returns the selections for the parameters that only the ranks of `communicator` hold."""
        _C.check_training(has_subgroups=self.communicators[0]._subgroups > 1, has_experts=True)
        experts = ExpertSelections(self._selections, self.communicators[0], communicator)
        self._experts.append(experts)
        experts.name = f"experts {len(self._experts)}"
        self.communicators = self._communicators = (*self.communicators, communicator)
        self._job.monitor.add(ExpertReports(experts))
        return experts

    def _use_rule(self, rule: _C.Rule) -> None:
        super()._use_rule(rule)
        for experts in self._experts:
            experts.use_rule(rule)

    def _use_vote(self, step: StepOptions) -> None:
        if self._has_experts:
            check_vote(step)
        super()._use_vote(step)

    @property
    def altered(self) -> tuple[int, ...]:
        """For each voter, the selections in which it was an outlier, with this rank's experts."""
        counts = list(super().altered)
        for experts in self._experts:
            for voters, count in zip(experts.dense_voters, experts.counts().altered, strict=True):
                for voter in voters:
                    counts[voter] += count
        return tuple(counts)

    @property
    def error(self) -> Exception | None:
        """The exception of the last backward pass; None if it succeeded."""
        return self._selections.passes.error or self._selections.tally.late_error()

    def reports(self) -> dict[str, Report]:
        """Returns each parameter group's last report, by the name of its module.

        A selection over the whole model has the name "", like the root module. One over all
        experts of a mesh has a name such as "experts 1".
        """
        every = self._selections, *self._experts
        return {name: report for each in every for name, report in each.reports().items()}

    def _wait_for_failure(self) -> Exception | None:
        try:
            self.reports()
        except Error as error:
            return error
        return self.error

    def _begin_step(self) -> None:
        """Ends the last step, and lets the watch process it. Raises SuspectError."""
        for each in (*self._experts, self._selections):
            each.begin_step()
        if self._watch is not None:
            self._watch.look()

    def state_dict(self) -> dict[str, Any]:
        """Returns the counts, budgets and histories, for a checkpoint. All ranks have the same."""
        counts = self._counts()  # It waits for the selections.
        budgets = [robust_state.Budget(*budget.history()) for budget in self._selections.budgets]
        histories = [(name, each.state()) for name, each in self._selections.histories.items()]
        state = robust_state.State(counts, [], [], budgets, histories)
        return robust_state.write(self.rule, state) | self._health_state()

    def _load(self, state: Mapping[str, Any]) -> None:
        loaded = self._read_state(state)
        self._selections.tally.load(loaded.counts)
        robust_state.load_budgets(self._selections.budgets, loaded)
        self._selections.histories.clear()
        for name, values in loaded.histories:
            if history := self._selections.history(name):
                history.load(values)
        self._selections.begin_step()
        for experts in self._experts:
            experts.restart()


def over_groups(
    places: Sequence[tuple[dist.ProcessGroup, torch.device]],
    arguments: Mapping[str, Any],
    kind: type[Communicator] = Communicator,
) -> Robust:
    """Makes each rank one voter, with a communicator for each of the equally large groups."""
    first, device = places[0]
    rule, options, step = chosen = setting.choose(arguments, first.size(), device)
    selections = Selections(rule, first.size(), first.rank(), options, step)
    communicators = [kind(group, device=on, **vars(options)) for group, on in places]
    selections.budgets = [_C.StepBudget() for _ in places]
    voters = ranks(communicators[0])
    setting.announce(chosen, voters)
    members = {tuple(dist.get_process_group_ranks(group)) for group, _ in places}
    _C.check_training(has_subgroups=voters.subgroups > 1, has_experts=len(members) > 1)
    return Robust(selections, communicators, voters if len(members) == 1 else None)._configure(
        arguments
    )


def over_rows(rows: torch.Tensor, like: ParameterGroup, arguments: Mapping[str, Any]) -> Robust:
    """Makes each of the `rows` [voters, parts] of global ranks one voter."""
    n, parts = rows.shape
    rule, options, step = chosen = setting.choose(arguments, n, like.device)
    own = (rows == dist.get_rank()).any(dim=1).nonzero().item()
    options = replace(options, parts=parts)
    selections = Selections(rule, n, int(own), options, step)
    group = like.replicate_group if like.shard_group is None else like.shard_group
    assert group is not None
    communicator = MeshCommunicator(rows, like.device, options._for_group(group))
    voters = ranks(communicator)
    setting.announce(chosen, voters)
    return Robust(selections, [communicator], voters)._configure(arguments)
