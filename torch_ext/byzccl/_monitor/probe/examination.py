# SPDX-License-Identifier: MIT
"""Gives one rank's batch to all ranks, runs it, and finds the ranks whose result differs."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from byzccl._base.interrupts import is_interrupt
from byzccl._base.user_input import error_line
from byzccl._base.verdict import Diagnosis
from byzccl._monitor.last_pass import Pass
from byzccl._monitor.probe.comparison import Comparison, Deviation
from byzccl._monitor.probe.loan import lending
from byzccl._monitor.probe.local_state import Constants, closure_checksum
from byzccl._monitor.probe.lockstep import Abandoned, Lockstep
from byzccl._monitor.probe.peers import Impossible, Peers
from byzccl._monitor.probe.summary import SUMS, Summary
from byzccl._monitor.probe.survey import Layout, Survey
from byzccl._monitor.probe.tensor_tree import TensorTree
from byzccl._monitor.probe.trial import Model, Trial, Work
from byzccl.errors import InvalidArgument

_logger = logging.getLogger("byzccl")

_MAX_TOLERANCE = 0.25
"""If the tolerance is larger, agreement within it says nothing."""
_LEAST_TIE = 0.01
"""Code that depends on the rank changes the gradient by at least this much."""
EMPTY = Diagnosis("inconclusive", "the gradient is zero or not finite on most ranks")
_MATCHING = Diagnosis("healthy", "its result matches that of the other ranks")
_EAGER = Diagnosis(
    "software", "it runs eagerly while most ranks use torch.compile; its device is not at fault"
)
_ERRATIC = Diagnosis("inconclusive", "the pass does not repeat its result")


class Site(NamedTuple):
    """The ranks of a model's probes."""

    peers: Peers
    layout: Layout
    device: torch.device
    global_ranks: Collection[int]
    names: Sequence[int]
    """The number by which messages call each rank."""
    constants: Constants


class _Status(NamedTuple):
    """What a rank says about its pass, in numbers that float32 holds exactly."""

    failed: float = 0
    is_impossible: float = 0
    draws: float = 0
    attributes: float = 0
    communicates: float = 0
    epsilon: float = 0
    closures: float = 0


class Result(NamedTuple):
    """The findings on one batch."""

    findings: dict[int, Diagnosis]
    errors: dict[int, bool]
    """For each rank with a wrong result: whether noise is ruled out."""
    gradients: dict[int, torch.Tensor]
    """For each compared rank: the sums [parameters, SUMS] that most ranks of its group got."""


class _NoResult(Exception):
    """All ranks raise it with the same message."""


class Examination:
    """The passes of one probe. All ranks decide from the same gathered numbers."""

    def __init__(
        self,
        site: Site,
        model: Model,
        work: Work,
        faulty: Collection[int],
        max_bytes: int,
        interrupts: list[Exception],
    ) -> None:
        """The exceptions of signal handlers are added to `interrupts`."""
        self._interrupts = interrupts
        self._site, self._model, self._work, self._max_bytes = site, model, work, max_bytes
        self._survey = Survey(
            site.peers, site.layout, model, site.device, work.autocast, faulty, site.constants
        )
        self._tree = TensorTree(None)

    def run(
        self, source: int, seed: int, tolerances: dict[int, torch.Tensor], is_first: bool
    ) -> Result:
        """Examines all ranks with the batch of `source`. Raises Impossible on all ranks.

        `tolerances` keeps the last measured one of each group, which saves a job with
        nondeterministic kernels the second pass. A job's first batch always gets that pass, which
        shows whether the model has state that the probe cannot see.
        """
        result = Result({}, {}, {})
        try:
            if self._survey.groups:
                with lending(self._site.peers, self._model, self._survey.loans):
                    self._compare(self._broadcast(source), seed, tolerances, is_first, result)
        except _NoResult as error:
            finding = Diagnosis("inconclusive", str(error))
            result = Result({r: finding for group in self._survey.groups for r in group}, {}, {})
        for rank in self._survey.eager:
            if rank in result.findings and result.findings[rank].outcome == "healthy":
                result.findings[rank] = _EAGER
        findings = {r: f for r, f in self._survey.findings.items() if r not in result.errors}
        return result._replace(findings=result.findings | findings)

    def _broadcast(self, source: int) -> torch.Tensor:
        """Returns the passes and buffers of the rank of the source's team that is like this one."""
        peers, team = self._site.peers, self._site.layout.team(source)
        own, why_unsent = torch.empty(0, device="cpu"), self._work.why_unsent
        try:
            buffers = self._model.root.named_buffers()
            sent = {name: b.detach() for name, b in buffers if name in self._survey.buffers}
            self._tree = TensorTree([[tuple(one) for one in self._work.passes], sent])
            if peers.rank in team and not why_unsent:
                own = self._tree.to_bytes(self._max_bytes)
        except Exception as error:  # The other ranks are waiting.
            self._interrupts += filter(is_interrupt, [error])
            why_unsent = error_line(error)
        sizes = peers.gather_sizes(len(own), self._max_bytes)
        if mute := [rank for rank in team if sizes[rank] == 0]:
            raise _NoResult(f"its batch cannot be sent: {peers.gather_json(why_unsent)[mute[0]]}")
        for rank in team:
            message = own if rank == peers.rank else own.new_empty(sizes[rank], dtype=torch.uint8)
            peers.broadcast(message, rank)
            if (rank - peers.rank) % len(team) == 0:
                received = message
        return received

    def _pass(
        self, message: torch.Tensor, seed: int, factor: float
    ) -> tuple[torch.Tensor, list[_Status]]:
        """Returns the Summary.table() and the status of each rank."""
        site, said, status = self._site, "", _Status(failed=1)
        lockstep = Lockstep(site.peers, site.global_ranks)
        table = Summary(len(self._model.parameters), site.device).table()
        try:
            with lockstep.guarding(), self._noting_interrupts():
                passes, buffers = self._tree.read(message, site.device)
                trial = Trial(self._model, site.device, seed)
                work = self._work._replace(passes=[Pass(*one) for one in passes])
                trial.run(work, buffers, self._tree.objects(), factor)
            table, checksums = trial.summary.table(), (trial.draws, trial.state.checksum)
            draws, attributes = (checksum % 2**24 for checksum in checksums)
            closures = closure_checksum(self._tree, self._max_bytes)
            status = _Status(
                0, 0, draws, attributes, lockstep.communicates, trial.summary.epsilon,
                math.nan if closures is None else closures % 2**24,
            )  # fmt: skip
        except Abandoned:
            pass
        except Impossible as error:
            said, status = str(error), _Status(failed=1, is_impossible=1)
        except Exception as error:  # The other ranks are waiting, and the training can go on.
            self._interrupts += filter(is_interrupt, [error])
            _logger.debug("a probe has failed", exc_info=True)
            kind = "" if isinstance(error, InvalidArgument) else f"{type(error).__name__}: "
            said = kind + error_line(error)
        row = table.new_tensor([[*status, *[0] * (1 + SUMS - len(status))]])
        tables = site.peers.gather(torch.cat([table, row]))
        statuses = [_Status(*row) for row in tables[:, -1, : len(status)].tolist()]
        if any(status.failed for status in statuses):
            errors = site.peers.gather_json(said)
            for status, said in zip(statuses, errors, strict=True):
                if status.is_impossible:
                    raise Impossible(said)
            if failed := [rank for rank, error in enumerate(errors) if error]:
                name, said = site.names[failed[0]], errors[failed[0]]
                raise _NoResult(f"the pass failed on rank {name}: {said}")
            raise _NoResult("the ranks did not run the same collectives")
        return tables[:, :-1], statuses

    @contextmanager
    def _noting_interrupts(self) -> Iterator[None]:
        """The end of a pass communicates, and its error would replace such an exception."""
        try:
            yield
        except Exception as error:
            self._interrupts += filter(is_interrupt, [error])
            raise

    def _compare(
        self,
        message: torch.Tensor,
        seed: int,
        tolerances: dict[int, torch.Tensor],
        is_first: bool,
        result: Result,
    ) -> None:
        tables, statuses = self._pass(message, seed, 1.0)
        undecided = []
        for group in self._survey.groups:
            self._site.constants.add(group[0], [statuses[rank].attributes for rank in group])
            comparison = Comparison(tables[group])
            result.gradients.update(dict.fromkeys(group, comparison.median[: len(tables[0]) // 2]))
            if finding := _at_first_sight(comparison, tolerances.get(group[0])):
                result.findings.update(dict.fromkeys(group, finding))
            if finding is None or (is_first and finding is not EMPTY):
                undecided.append((group, comparison))
        if not undecided:
            return
        factor = 1 + 4 * max(status.epsilon for status in statuses)
        again, _ = self._pass(message, seed, factor)
        deviations: dict[int, Deviation] = {}
        for group, comparison in undecided:
            tolerance = comparison.tolerance(again[group], factor)
            finding, repetition = _agreement(comparison, tolerance), Comparison(again[group])
            if is_first and (finding is _ERRATIC or comparison.has_moved_to(repetition)):
                raise Impossible(
                    "the forward pass does not repeat its result, so it changes state outside of "
                    "the model's modules, such as a counter or a random generator. This probe has "
                    "advanced that state"
                )
            result.findings.update(dict.fromkeys(group, finding))
            if finding.outcome == "healthy":
                tolerances[group[0]] = tolerance
                for index, deviation in comparison.deviations(tolerance).items():
                    if repetition.stands_out(index) or not deviation.is_rounding:
                        deviations[group[index]] = deviation
        for rank in deviations:
            self._judge(rank, deviations, statuses, result)

    def _judge(
        self, rank: int, deviations: dict[int, Deviation], statuses: list[_Status], result: Result
    ) -> None:
        """Blames a device only if nothing else explains its deviation."""
        site, deviation, names = self._site, deviations[rank], list(self._model.parameters)
        group = next(group for group in self._survey.groups if rank in group)
        is_forward = deviation.row >= len(names)
        parameter = "" if deviation.row == 2 * len(names) else names[deviation.row % len(names)]
        place = parameter
        if is_forward:
            place = f"the output of {parameter.rpartition('.')[0] or 'the model'}"
        amount = f"by {deviation.error:.0e}" if math.isfinite(deviation.error) else "entirely"
        said = f"its result on the same batch differs from the other ranks', first in {place}"
        said += f" ({amount})"

        def is_unusual(field: str) -> bool:
            values = Counter(getattr(statuses[other], field) for other in group)
            usual, count = values.most_common(1)[0]
            return 2 * count > len(group) and getattr(statuses[rank], field) != usual

        def may_explain(field: str) -> bool:
            """Returns whether no rank gets the usual result with this rank's value."""
            agreeing = (statuses[other] for other in group if other not in deviations)
            return all(getattr(each, field) != getattr(statuses[rank], field) for each in agreeing)

        team = [other for other in site.layout.team(rank) if other != rank and other in deviations]
        earlier = min(team, key=lambda other: deviations[other].time, default=None)
        if earlier is not None and deviations[earlier].time <= deviation.time:
            reason = f"{said}, but the cause may be rank {site.names[earlier]}, which sends to it"
            is_later = deviations[earlier].time < deviation.time
            finding = Diagnosis("inconclusive", reason, parameter, is_quiet=is_later)
        elif deviation.is_rounding:
            reason = f"{said}, which the rounding of other kernels can explain"
            finding = Diagnosis("inconclusive", reason, parameter)
        elif may_explain("closures"):
            reason = f"{said}, but a function among its arguments holds data of its own"
            finding = Diagnosis("inconclusive", reason, parameter)
        elif is_forward and may_explain("attributes") and group[0] not in site.constants:
            reason = f"{said}, but the attributes of its modules vary, and may explain that"
            finding = Diagnosis("inconclusive", reason, parameter)
        elif is_forward and is_unusual("draws"):
            finding = Diagnosis("software", f"{said}, and it draws other random numbers", parameter)
        elif is_forward and is_unusual("attributes"):
            reason = f"{said}, and the attributes of its modules differ too"
            finding = Diagnosis("software", reason, parameter)
        elif self._may_win_ties(rank, deviation, statuses[rank]):
            reason = f"{said}, but the model exchanges activations, and may depend on the rank"
            finding = Diagnosis("inconclusive", reason, parameter)
        else:
            finding = Diagnosis("transient", said, parameter)
            result.errors[rank] = deviation.is_clear
        result.findings[rank] = finding

    def _may_win_ties(self, rank: int, deviation: Deviation, status: _Status) -> bool:
        """In a probe, all ranks contribute the same samples to a batch that the model gathers.

        A choice among those, as of the hardest negative, falls on the first or the last rank.
        """
        is_gross = _LEAST_TIE < deviation.error < math.inf
        is_replicated = self._site.layout == Layout()
        is_outermost = rank in (0, self._site.peers.size - 1)
        if not (status.communicates and is_gross and is_replicated and is_outermost):
            return False
        modules: Any = self._model.root.modules()
        return not any(isinstance(module, torch.nn.SyncBatchNorm) for module in modules)


def _at_first_sight(comparison: Comparison, tolerance: torch.Tensor | None) -> Diagnosis | None:
    """Returns the finding for all ranks of a group, or None if that takes a second pass."""
    if comparison.is_empty():
        return EMPTY
    if comparison.is_unanimous():
        return _MATCHING
    if tolerance is None or comparison.is_exact() or comparison.deviations(tolerance):
        return None
    finding = _agreement(comparison, tolerance)
    return finding if finding.outcome == "healthy" else None


def _agreement(comparison: Comparison, tolerance: torch.Tensor) -> Diagnosis:
    """Returns the finding for the ranks of a group that do not stand out."""
    if comparison.is_unanimous():
        return _MATCHING
    if comparison.is_exact():
        return Diagnosis("healthy", "its result agrees with that of most other ranks")
    if (typical := comparison.typical(tolerance)) > _MAX_TOLERANCE:
        return _ERRATIC
    if comparison.is_scattered(tolerance):
        return Diagnosis("inconclusive", "no majority of the ranks gets the same result")
    reason = f"its result agrees with the other ranks' within {typical:.0e}, the noise of all ranks"
    return Diagnosis("healthy", reason)
