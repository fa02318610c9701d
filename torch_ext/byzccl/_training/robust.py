# SPDX-License-Identifier: MIT
"""What robustify returns for every kind of model."""

from __future__ import annotations

import weakref
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

import torch.distributed as dist
from typing_extensions import Self

from byzccl import _C
from byzccl._base.settings import settings_of
from byzccl._base.timeouts import Timeout
from byzccl._base.verdict import Verdict
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.voters import Voters
from byzccl._messages import say
from byzccl._monitor.job import Job, Reductions
from byzccl._monitor.monitor import KnownFaults, Monitor
from byzccl._monitor.operators.verified import Verified
from byzccl._monitor.saved import Saved, optional_count
from byzccl._monitor.sources.confirmation import Confirmation
from byzccl._monitor.sources.finite_values import FiniteValues
from byzccl._monitor.sources.meetings import Meetings
from byzccl._monitor.sources.model_check import TIMEOUT, ModelCheck
from byzccl._monitor.sources.other_groups import OtherGroups
from byzccl._monitor.sources.saves import Saves
from byzccl._monitor.sources.saving import Saving
from byzccl._monitor.sources.stalls import Stalls
from byzccl._monitor.sources.start import Start
from byzccl._monitor.sources.update_guard import UpdateGuard
from byzccl._monitor.sources.updates import Updates
from byzccl._monitor.sources.watched_checks import WatchedChecks
from byzccl._monitor.watch.rank_watch import Watch
from byzccl._monitor.watch.rule_traits import tolerated
from byzccl._monitor.watch.suspicion import RankRecord
from byzccl._rules.report import Report, read
from byzccl._rules.rule import RuleLike, core_rule
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.tensors import is_capturing
from byzccl._training import robust_state
from byzccl._training.probes import NEEDS, Probes
from byzccl.errors import InvalidArgument
from byzccl.options import StepOptions


class Reducer(Protocol):
    """Runs a model's selections and records them, as DDP's hook does."""

    def use_rule(self, rule: _C.Rule) -> None: ...
    def use_vote(self, participates: bool, weight: float | None) -> None: ...
    def report(self) -> _C.Report | None: ...
    def counts(self) -> _C.StepCounts: ...


def _map_lists(
    counts: _C.StepCounts, convert: Callable[[Sequence[int]], list[int]]
) -> _C.StepCounts:
    excluded, broken, altered = map(convert, (counts.excluded, counts.broken, counts.altered))
    return _C.StepCounts(counts.steps, excluded, broken, altered, counts.unguarded, counts.passes)


class Robust(Saving):
    """The settings, reports and counts of a model's reductions.

    They refer to voters. A voter is a rank, unless several ranks share a vote, as those of a
    replica do under HSDP. A selection is one decision of the rule; DDP has one in each step. With
    subgroups, reports and counts cover this rank's subgroup (docs/guide/gpus.md).
    """

    def __init__(
        self,
        reducer: Reducer,
        communicators: Sequence[Communicator],
        rule: RuleLike,
        step: StepOptions,
        voters: int,
    ) -> None:
        self._communicators = tuple(communicators)
        self._reducer = reducer
        self._rule = core_rule(rule)
        self._step = step
        self._voters = voters
        self._watch: Watch | None = None
        self._job: Job
        """It exists if `_watch` does."""
        self._has_experts = False
        """Whether only some of the ranks hold some parameters, as under expert parallelism."""
        self._probes: Probes | None = None
        self._verification: WatchedChecks | None = None
        self._update_guard: UpdateGuard | None = None

    def _begin_job(self, reductions: Reductions, voters: Voters) -> None:
        """Starts the monitor, with the default watch and the sources that need no option."""
        self._job = Job(self, reductions, voters)
        self._watch = Watch(self, reductions, voters, on_exceed="warn")
        values, exclusions = FiniteValues(), self._job.exclusions
        self._stalls = self._job.monitor.host.stalls = Stalls(values, lambda: exclusions.are_fixed)
        self._updates = Updates(self._job)
        for source in values, self._updates, KnownFaults():
            self._job.monitor.add(source)
        job = weakref.proxy(self._job)
        self._meetings = Meetings(lambda: job.voters.lost_ranks())
        self._job.monitor.add(Confirmation(self._job, self._meetings))
        self._model_check = ModelCheck(values, self._meetings, job.nesting)
        self._model_check.has_ended = lambda: job.has_ended
        self._job.monitor.add(self._model_check)
        self._saves = Saves(job.monitor, values, self._meetings.unverified, lambda: job.next_step())
        owner = job.owner
        self._saves.take_in = lambda: owner().watch._take_in()
        self._saves.untaken = lambda wait: () if (x := owner()) is None else x.watch._untaken(wait)
        self._job.monitor.add(self._saves)

    @property
    def rule(self) -> str:
        """The rule's canonical text. A new rule applies from the next step on.

        Set it on all ranks between the same two steps.
        """
        return self._rule.text

    @rule.setter
    def rule(self, rule: RuleLike) -> None:
        old = self.rule
        self._use_rule(core_rule(rule))
        watch, n = self._watch, self._voters
        # The old f may no longer fit. A new one restarts the schedule of the measurements.
        if watch and watch._measure_every and tolerated(self.rule, n) != tolerated(old, n):
            watch._measure(watch._measure_every, self.rule)

    def _use_rule(self, rule: _C.Rule) -> None:
        self._reducer.use_rule(rule)
        self._rule = rule

    @property
    def against(self) -> str | None:
        """The threat of the recipe. It is None if robustify was given only a rule."""
        return self._step.against

    @property
    def enforce(self) -> bool:
        """False if gradients are the plain mean, and the rule only reports."""
        return self._step.enforce

    @property
    def weights(self) -> float | None:
        """The number of samples or tokens that this rank's gradient averages, or None.

        With None all ranks count equally, and with 0 this rank does not participate. A new value
        applies from the next step on, so set it before each backward pass. Under HSDP or tensor
        parallelism, the ranks that share a vote must set the same `weights` and `participating`.
        """
        return self._step.weights

    @weights.setter
    def weights(self, weights: float | None) -> None:
        self._use_vote(replace(self._step, weights=weights))

    @property
    def participating(self) -> bool:
        """Whether the rule sees this rank's gradient, from the next step on."""
        return self._step.participating

    @participating.setter
    def participating(self, participating: bool) -> None:
        self._use_vote(replace(self._step, participating=participating))

    def _use_vote(self, step: StepOptions) -> None:
        self._reducer.use_vote(step.participating, step.weights)
        self._step = step

    def report(self) -> Report | None:
        """Returns the last selection's report; None before the first. Waits for a CUDA device."""
        last = self._reducer.report()
        return None if last is None else read(last)

    @property
    def excluded(self) -> tuple[int, ...]:
        """For each voter, the number of selections in which it got no weight but others did.

        That includes those in which it was excluded as a faulty device. Otherwise the counts stay 0
        for coordinate-wise rules. On a CUDA device, reading them waits for all selections so far.
        """
        return tuple(self._counts().excluded)

    def _compared(self) -> range:
        """Returns the voters that the reducer counts, which are those of this rank's subgroup."""
        if self._watch is None or self._job.voters.subgroups == 1:
            return range(self._voters)
        return self._job.voters.compared()

    def _for_all_voters(self, counts: Sequence[int]) -> list[int]:
        rows, spread = self._compared(), [0] * self._voters
        spread[rows.start :: rows.step] = counts
        return spread

    def _read_state(self, state: Mapping[str, Any]) -> robust_state.State:
        loaded, rows = robust_state.read(state, self._voters), self._compared()
        return loaded._replace(counts=_map_lists(loaded.counts, lambda x: [x[k] for k in rows]))

    def _counts(self) -> _C.StepCounts:
        """Adds the faulty devices, which the core counts as absent."""
        core = self._reducer.counts()
        if self._watch is None:
            return core
        missed, core = self._job.exclusions.missed, _map_lists(core, self._for_all_voters)
        excluded = [count + missed(row, core.steps) for row, count in enumerate(core.excluded)]
        return _C.StepCounts(
            core.steps, excluded, core.broken, core.altered, core.unguarded, core.passes
        )

    @property
    def altered(self) -> tuple[int, ...]:
        """For each voter, the number of selections in which it was treated as an outlier.

        guarded_mean has then excluded it, and clipped_mean has clipped it. While all counts are 0,
        these rules have given the plain mean. It waits for a CUDA device like `excluded`.
        """
        return tuple(self._for_all_voters(self._reducer.counts().altered))

    @property
    def unguarded(self) -> int:
        """The number of selections in which too few ranks participated to outvote a bad one."""
        return self._reducer.counts().unguarded

    @property
    def watch(self) -> Watch:
        """Keeps a record of each voter; byzccl.watch() gives it other settings.

        Raises InvalidArgument if parameters are sharded over different groups of ranks.
        """
        if self._watch is None:
            raise InvalidArgument(
                "parameters are sharded over different groups of ranks, so nobody keeps a record"
            )
        return self._watch

    @watch.setter
    def watch(self, watch: Watch) -> None:
        self._watch = watch

    def suspects(self) -> tuple[RankRecord, ...]:
        """Returns the voters that are currently suspects, like `watch.suspects()`."""
        return self.watch.suspects()

    def verdicts(self) -> tuple[Verdict, ...]:
        """Returns the last verdict that was not "healthy" of each rank that has one.

        "device" stays until the rank is released, or "software" replaces it. If a collective was
        wrong, the verdict "collective" comes last.
        """
        self.watch._take_in()
        return self._job.monitor.record.verdicts()

    def metrics(self) -> dict[str, float]:
        """Returns finite numbers for a dashboard, under keys that never change during a job.

        docs/reference/run_log.md lists them. Call it between steps, on any rank. It waits for no
        device. The dict is empty if parameters are sharded over different groups of ranks.
        """
        if self._watch is None:
            return {}
        self._watch._take_in()
        return self._job.monitor.reporter.metrics()

    @property
    def verifies_next_step(self) -> bool:
        """Whether `verify_every` verifies the coming step, which should then replay no CUDA graph.

        Read it on every rank. It is False once a graph has captured the reduction, because replays
        are then not counted on the host; byzccl.verify() still works in such a job.
        """
        if self._verification is None:
            return False
        self.watch._take_in()  # An error or a suspect in the last step makes this one due.
        return self._verification.verifies_next_step()

    def verified(self) -> Verified:
        """Returns what this rank has verified in the steps whose results have arrived.

        Raises InvalidArgument in a job without checks.
        """
        if self._verification is None:
            raise InvalidArgument("nothing is verified, because this job has no checks")
        return self._verification.verified()

    def _configure(self, arguments: Mapping[str, Any]) -> Self:
        """Takes the settings for the ranks' health from the `arguments` of robustify."""
        settings = settings_of(arguments)
        if self._watch is not None:
            self._job.monitor.configure(settings)
            self._job.monitor.open_log(self._job.monitor.settings.log)
            if self._guards_updates(arguments):
                exclusions = self._job.exclusions
                self._update_guard = UpdateGuard(
                    self._job.optimizers,
                    self.enforce,
                    self._job.monitor.driver,
                    is_replayed=lambda: exclusions.are_fixed,
                    lasting=self._updates.lasting,
                )
            if settings.on_fault == "raise_if_damaged":
                self._job.monitor.host.start = Start()
            if settings.verify_every:
                self._verification = WatchedChecks(self._job)
                self._stalls.follow_suspect = self._verification.follow_suspect
                self._meetings.pause = self._verification.core.pause
                self._model_check.checks = self._verification
                self._job.monitor.add(self._verification)
                for each in self._communicators[:1]:
                    if each.size < dist.get_world_size():
                        self._job.monitor.add(
                            OtherGroups(self._job, each.global_ranks, self._verification)
                        )
        elif arguments.get("verify_every") or arguments.get("log") is not None:
            option = "verify_every" if arguments.get("verify_every") else "log"
            raise InvalidArgument(
                f"{option} needs all parameters sharded over the same ranks; call "
                "byzccl.verify() instead"
            )
        elif (settings.verify_every or settings.log) and dist.get_rank() == 0:
            say("model-not-monitored")
        return self

    def _guards_updates(self, arguments: Mapping[str, Any]) -> bool:
        given = arguments.get("discard_non_finite")
        return given is None or bool(given)

    def _health_state(self) -> dict[str, Any]:
        if self._watch is None:
            return Saved(None, {}).write() | {"optimizer_steps": None}
        state = self._job.monitor.state_dict()
        if state["wrong_collective_step"] is None:
            state["wrong_collective_step"] = self._saves.wrong_step
        return state | {"optimizer_steps": self._job.optimizers.count()}

    def _position(self) -> tuple[Monitor, int]:
        _ = self.watch  # It raises in a job without a monitor.
        return self._job.monitor, self._job.next_step()

    @outside_compiler
    def check_model(self, timeout: Timeout = TIMEOUT) -> bool:
        """Inspects the model now, and returns whether it is sound.

        It takes in the reports and the checks of all steps so far. It then searches the model and
        its optimizers for NaN, infinity and absurd values, compares the replicas, and repairs a
        damaged one where a periodic check would. A save alone compares and repairs nothing. It
        verifies no operator, so it does not make the current step clean. Call it on every rank,
        between the same two steps. It waits for a CUDA device, and for the other ranks for up to
        `timeout`, in seconds or as a timedelta.

        If `on_fault` raises, so does this call on all ranks when only a checkpoint can help. Raises
        Error if a rank is late or cannot read its model. Raises InvalidArgument in a backward pass,
        and if parameters are sharded over different groups of ranks.
        """
        watch, job = self.watch, self._job
        watch._take_in(all=not (is_in_backward() or is_capturing()))
        return self._model_check.run(job.monitor, job.next_step(), timeout, job.is_watched)

    def probe(
        self, loss: Callable[[Any], object] | None = None, batch: object = None
    ) -> tuple[Verdict, ...]:
        """Tests all devices now, and returns a Verdict for each rank, in rank order.

        All ranks compute the gradient of one rank's batch, and compare the results
        (docs/reference/probe.md, which has the limits). Call it on every rank, between steps. It
        runs `loss(batch)`, where each rank gives a batch of its own. Without arguments it repeats
        the first forward pass of the last step. In the first call of a job without `probe_every`,
        the program must still have that pass's inputs; otherwise the verdicts are "inconclusive".

        Raises InvalidArgument before the first step unless `loss` is given, with `survive=True`,
        under DeepSpeed and Megatron-Core, if parameters are sharded over different groups of ranks,
        and once a warning has said that no more probes run.
        """
        if self._probes is None:
            raise InvalidArgument(f"a probe {NEEDS}")
        return self._probes.probe(self.watch, loss, batch)

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Returns the state for a checkpoint."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a state_dict(). Raises InvalidArgument if its version or model differs.

        Of a state of another number of ranks, only the step, the last clean step and the faulty
        devices are loaded, with a warning. The next step checks the devices, if checks are on.

        The momentum of another rank is never loaded: this rank then logs a warning, and restarts
        its momentum from its next gradient. A previous output that the rule does not use may come
        from any model.
        """
        state = robust_state.resized(state, self._voters)
        Saved.read(state)  # A malformed state must change nothing.
        updates = optional_count(state, "optimizer_steps")
        self._load(state)
        counts = self._reducer.counts()
        if self._watch is not None:
            self._watch.begin_anew()
            self._job.align(counts.passes)
            self._job.exclusions.count_from(counts.steps)
            self._job.optimizers.resume(None if self._job.is_replayed else updates)
            self._job.monitor.load_state_dict(state, self._job.next_step())

    @abstractmethod
    def _load(self, state: Mapping[str, Any]) -> None:
        """`state` has not been validated yet."""
