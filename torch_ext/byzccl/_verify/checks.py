# SPDX-License-Identifier: MIT
"""Runs the verifier from step to step, and writes what it finds to the record of health."""

from __future__ import annotations

import json
import logging
import os
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch.optim import Optimizer

from byzccl import _C
from byzccl._health.record import Health, Replicas
from byzccl._health.settings import Settings
from byzccl._health.verdict import Finding
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.custom_operators import observe_flash_attn
from byzccl._torch.optim import StepHooks
from byzccl._verify.collective_coverage import CollectiveCoverage
from byzccl._verify.launches import check_trust, follow_launches
from byzccl._verify.unseen import Unseen
from byzccl._verify.verified import Verified

_logger = logging.getLogger("byzccl")

_FILE_CLOCK_LAG = 0.02
"""Linux takes the times of files from a coarse clock, which is behind by less than this."""


def is_capturing() -> bool:
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


class Checks:
    """One rank's verifier. It follows the optimizers of the thread that begins the steps."""

    def __init__(self, every: int, max_bytes: int, save_operands: str) -> None:
        """Raises InvalidArgument. Call check_callbacks() before the first step."""
        check_trust()
        self.core = _C.Verifier(every, max_bytes, save_operands)
        self.after_optimizer: Callable[[Optimizer], None] = lambda _: None
        self._every, self._period = every, -1
        """The period in which the replicas were last compared."""
        self._attached: dict[str, str] = {}
        self.unseen = Unseen()
        self._is_check = False
        """Whether the step that has begun last is verified from its beginning."""
        self._passes: Verified | None = None
        """That step's first part, if an evaluation has interrupted it before the optimizer."""
        self._thread: tuple[int, int] | None = None
        self._lacks_optimizer = False
        """Whether no optimizer has stepped since the last verified step began."""
        self._unfollow: Callable[[], None] | None = None
        self._said: set[str] = set()
        self._collectives = CollectiveCoverage()
        _ALL.append(weakref.ref(self, _ALL.remove))
        _HOOKS.keep_for(self)

    def begin_early(self) -> None:
        """Verifies operators until restart(). Unlike a step, this does not import Dynamo."""
        self._thread = os.getpid(), threading.get_ident()
        self.core.begin_step(0)

    def begin_step(self, step: int) -> None:
        self.end_step()
        self._thread = os.getpid(), threading.get_ident()
        if self._is_check and (check := Verified(**self.core.current())).steps:
            self.attach("unseen", self.unseen.describe(_joined(self._passes, check)))
        self._attached, self._passes = {}, None
        self._is_check = self.core.begin_step(step)
        if self._is_check:
            self._lacks_optimizer = True
            observe_flash_attn()
            self.attach("time", str(time.time()))
            self._follow_launches()

    def is_checking(self) -> bool:
        return self._is_check and self._unfollow is not None

    def _follow_launches(self) -> None:
        if self._unfollow is None:
            self._unfollow = weakref.finalize(self, follow_launches(self.core.pause))

    def end_step(self, wait: bool = False) -> None:
        self.core.end_step(wait)
        if self._unfollow is not None:
            self._unfollow()
            self._unfollow = None

    def restart(self) -> None:
        """Makes the next step due, whose number may be any. Call it on every rank."""
        self.core.restart()
        self._period, self._is_check = -1, False

    def attach(self, topic: str, text: str) -> None:
        """Adds a text for _merge() to this rank's summary of the step that has begun last."""
        if text:
            self._attached[topic] = text
            self.core.attach(json.dumps(self._attached))

    def _advance_time(self) -> None:
        """A step that has begun in the optimizer's hook includes the saving of the step before."""
        if began := self._attached.get("time"):
            self.attach("time", str(max(float(began), time.time() - _FILE_CLOCK_LAG)))

    def replica_report(self, replicas: Replicas, step: int, settings: Settings) -> str:
        """Returns a text to attach, once in each period. Call it while nothing is verified."""
        if step // self._every == self._period:
            return ""
        text, self._period = replicas.report(step, settings.may_differ), step // self._every
        return text

    def verified(self) -> Verified:
        return self.unseen.added_to(Verified(**self.core.operators()))

    def collect(self, step: int, health: Health, lost: Sequence[int] = ()) -> None:
        """Takes in the results of all ranks. Call it for every step, on every rank."""
        found = self.core.collect(step, lost, partial(_merge, health))
        verdicts, checked, problem = found.verdicts, found.step, found.problem
        topics = [(attached, json.loads(text)) for attached, text in found.attachments]
        for attached, merged in topics:  # The advice of a verdict says what is unseen.
            if "unseen" in merged:
                self.unseen.record(attached, merged["unseen"], health)
        for wrong in found.collectives:
            health.note_collective(wrong)
        if verdicts:
            findings = {
                rank: Finding(outcome, reason, operator=name)
                for rank, outcome, reason, name in verdicts
            }
            health.publish(step if checked is None else checked, findings)
        for attached, merged in topics:
            if "time" in merged:
                health.note_time(attached, float(merged["time"]))
            if (outcome := merged.get("replicas")) and health.replicas is not None:
                health.replicas.apply(health, attached, outcome)
        if checked is not None:
            self._report(checked, health)
            self._collectives.after_check(checked, self.verified(), health)
            if found.passed and self.unseen.has_seen_passes:
                health.passed(checked)
            elif not verdicts:
                health.note_check(checked, passed=False, inconclusive=found.passed)
        if problem:
            health.missed(step, problem)
            self._warn_of_own_errors(health)

    def finish(self, health: Health) -> None:
        """Waits for the last results, which the other ranks may no longer be there to read."""
        if self._thread is None or self._thread[0] != os.getpid():
            return
        self.end_step(wait=not is_capturing())
        self._thread = None
        if not health.is_faulty(health.ranks.own):
            self._warn_of_own_errors(health)

    def _warn_of_own_errors(self, health: Health) -> None:
        verified, ranks = self.verified(), health.ranks
        if verified.failed and self._is_new("errors"):
            _logger.warning(
                "%s has found %d of its results wrong: %s",
                ranks.name([ranks.own]),
                sum(verified.failed.values()),
                verified.evidence[next(iter(verified.failed))],
            )

    def _report(self, step: int, health: Health) -> None:
        """Says once what was verified."""
        if health.ranks.speaks() and self._is_new("verified"):
            said = str(self.verified())
            if health.replicas is not None:
                said += f"; {health.replicas.summary()}"
            _logger.info("step %d: %s", step, said)
            health.write("verified", step=step, said=said)

    def _is_new(self, topic: str) -> bool:
        is_new = topic not in self._said
        self._said.add(topic)
        return is_new


def _joined(first: Verified | None, rest: Verified) -> Verified:
    """Adds the counts of two parts of one step."""
    if first is None:
        return rest
    a, b = vars(first), vars(rest)
    sums = {k: a[k] + b[k] for k in ("in_backward", "verified_bytes", "other_bytes")}
    for name in "verified", "unknown", "skipped", "unseen":
        sums[name] = Counter(a[name]) + Counter(b[name])
    return replace(rest, **sums, skip_reason=rest.skip_reason or first.skip_reason)


def _merge(health: Health, step: int, texts: Mapping[int, str]) -> str:
    """Runs on one rank, and returns what all learn about each topic."""
    topics, merged = {rank: json.loads(text or "{}") for rank, text in texts.items()}, {}
    reports = {rank: each.get("replicas", "") for rank, each in topics.items()}
    if any(reports.values()) and health.replicas is not None:
        merged["replicas"] = health.replicas.merge(health, reports)
    if timed := [rank for rank, each in topics.items() if "time" in each]:
        merged["time"] = topics[min(timed)]["time"]  # Others go on while rank 0 is still saving.
    if unseen := {rank: each["unseen"] for rank, each in topics.items() if "unseen" in each}:
        merged["unseen"] = Unseen.merge(unseen)
    return json.dumps(merged)


def _of_this_thread() -> list[Checks]:
    """A callback that is added in a backward pass would end with its node."""
    if is_in_backward() or is_capturing():
        return []
    thread = os.getpid(), threading.get_ident()
    return [each for ref in _ALL[:] if (each := ref()) is not None and each._thread == thread]


@outside_compiler
def _before_optimizer(*_: object) -> None:
    for checks in _of_this_thread():
        if checks._lacks_optimizer:
            checks._lacks_optimizer = False
            checks._advance_time()
            if not checks.is_checking():
                checks._passes = Verified(**checks.core.current())
            checks.core.verify_rest()
            checks._follow_launches()


@outside_compiler
def _after_optimizer(optimizer: Optimizer, *_: object) -> None:
    for checks in _of_this_thread():
        checks.after_optimizer(optimizer)


_ALL: list[weakref.ref[Checks]] = []
_HOOKS = StepHooks(_before_optimizer, _after_optimizer)
