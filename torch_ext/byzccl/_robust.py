# SPDX-License-Identifier: MIT
"""What robustify returns for every kind of model."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

from typing_extensions import Self

from byzccl import _C
from byzccl._probe.prober import NEEDS, Prober
from byzccl._probe.verdict import Verdict
from byzccl._watch.rank_watch import Watch
from byzccl._watch.rule_traits import tolerated
from byzccl._watch.suspicion import RankRecord
from byzccl.communicator import Communicator
from byzccl.errors import InvalidArgument
from byzccl.options import StepOptions
from byzccl.report import Report, read
from byzccl.rule import RuleLike, core_rule


class Reducer(Protocol):
    """Runs a model's selections and records them, as DDP's hook does."""

    def use_rule(self, rule: _C.Rule) -> None: ...
    def use_vote(self, participates: bool, weight: float | None) -> None: ...
    def report(self) -> _C.Report | None: ...
    def counts(self) -> _C.StepCounts: ...


class Robust(ABC):
    """The settings, reports and counts of a model's reductions.

    They refer to voters. A voter is a rank, unless several ranks share a vote, as those of a
    replica do under HSDP. A selection is one decision of the rule; DDP has one in each step.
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
        self._prober: Prober | None = None
        self._is_resizable = False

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
        """The threat that robustify was given, or None."""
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

        The counts stay 0 for coordinate-wise rules. On a CUDA device, reading them waits for all
        selections so far.
        """
        return tuple(self._reducer.counts().excluded)

    @property
    def altered(self) -> tuple[int, ...]:
        """For each voter, the number of selections in which it was flagged as an outlier.

        guarded_mean has then left it out, and clipped_mean has limited it. While all counts are 0,
        these rules have given the plain mean. It waits for a CUDA device like `excluded`.
        """
        return tuple(self._reducer.counts().altered)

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

    def probe(
        self, loss: Callable[[Any], object] | None = None, batch: object = None
    ) -> tuple[Verdict, ...]:
        """Tests all devices now, and returns a Verdict for each rank, in rank order.

        All ranks compute the gradient of one rank's batch, and compare the results
        (docs/guide/probe.md, which has the limits). Call it on every rank, between steps. It runs
        `loss(batch)`, where each rank gives a batch of its own. Without arguments it repeats the
        first forward pass of the last step; or, in the first call of a job without `probe_every`,
        that of the job's first step.

        Raises InvalidArgument before the first step unless `loss` is given, with `survive=True`,
        under DeepSpeed and Megatron-Core, if parameters are sharded over different groups of ranks,
        and once a warning has said that no more probes run.
        """
        if self._prober is None:
            raise InvalidArgument(f"a probe {NEEDS}")
        return self._prober.probe(self.watch, loss, batch)

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Returns the state for a checkpoint."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a state_dict(). Raises InvalidArgument if its version, size or model differs.

        The momentum of another rank is never loaded: this rank then logs a warning, and restarts
        its momentum from its next gradient. A previous output that the rule does not use may come
        from any model.
        """
        saved = state.get("excluded") if isinstance(state, Mapping) else None
        if self._is_resizable and isinstance(saved, Sequence) and len(saved) != self._voters:
            logging.getLogger("byzccl").warning(
                "byzccl restarts its state, which was saved by %d ranks and not by %d",
                len(saved),
                self._voters,
            )
            return
        self._load(state)
        if self._watch is not None:
            self._watch.begin_anew()

    @abstractmethod
    def _load(self, state: Mapping[str, Any]) -> None:
        """`state` has not been validated yet."""

    def _resizable(self) -> Self:
        """Makes load_state_dict() skip a state of another number of ranks, with a warning.

        A job must resume that way once a bad host has been removed. The rank numbers of such a
        state no longer mean the same devices, so none of it applies.
        """
        self._is_resizable = True
        return self
