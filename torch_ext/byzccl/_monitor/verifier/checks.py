# SPDX-License-Identifier: MIT
"""The source that verifies operators and collectives. Its checks also carry the inspections."""

from __future__ import annotations

import json
import os
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from enum import IntEnum
from typing import Any

from torch.optim import Optimizer

from byzccl import _C
from byzccl._base.interrupts import is_interrupt, tolerating_errors
from byzccl._base.user_input import error_line
from byzccl._base.verdict import Diagnosis
from byzccl._monitor.advice import Moment
from byzccl._monitor.findings import (
    CheckArrived,
    CheckEnded,
    Diagnosed,
    Finding,
    Inspected,
    Missed,
    NotCovered,
    Notice,
    WrongCollective,
)
from byzccl._monitor.monitor import Monitor, Source, Step
from byzccl._monitor.optimizers import Listener, listen
from byzccl._monitor.replicas.replica_comparison import ReplicaComparison
from byzccl._monitor.verifier.attachments import merge_attachments, texts_of
from byzccl._monitor.verifier.launches import check_trust, follow_launches
from byzccl._monitor.verifier.shared_messages import SharedMessages
from byzccl._monitor.verifier.unseen import Unseen, ranks_in
from byzccl._monitor.verifier.verified import Verified
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.custom_operators import observe_flash_attn
from byzccl._torch.tensors import is_capturing
from byzccl.errors import Error

_FILE_CLOCK_LAG = 0.02
"""Linux takes the times of files from a coarse clock, which is behind by less than this."""


class Outstanding(IntEnum):
    """As in byzccl_verifier.hpp."""

    NOTHING = 0
    MISSED = 1
    RESULTS = 2


class Checks(Source):
    """One rank's verifier. It follows the optimizers of the thread that begins the steps."""

    name = "operators"

    def __init__(self, monitor: Monitor, max_bytes: int = _C.MAX_VERIFIED_BYTES) -> None:
        """Raises InvalidArgument. Call check_callbacks() before the first step."""
        check_trust()
        self._monitor: Monitor = weakref.proxy(monitor)
        self._every = monitor.settings.verify_every
        self._is_default = monitor.settings.verifies_by_default
        self.has_ended = False
        """Whether the checks have ended for good, which happens in the same step on all ranks."""
        self.core = _C.Verifier(
            self._every,
            max_bytes,
            monitor.settings.save_operands,
            most_waiting_ranks=_C.MOST_WAITING_RANKS,
            is_default=self._is_default,
        )
        self._period = -1
        """The period in which the model was last inspected."""
        self._wants_inspection = False
        self.absent: Sequence[int] = ()
        """The ranks that take no part in the checks."""
        self.messages: SharedMessages | None = None
        """It takes the messages and collectives that involve ranks outside of the monitor's."""
        self._attached: dict[str, Any] = {}
        """What the merge gets from this rank about the step that has begun last."""
        self._unseen = Unseen(self._is_default)
        self._begun = 0
        self._is_check = False
        """Whether that step is verified from its beginning."""
        self._passes: Verified | None = None
        """That step's first part, if an evaluation has interrupted it before the optimizer."""
        self._thread: tuple[int, int] | None = None
        self._lacks_optimizer = False
        """Whether no optimizer has stepped since the last verified step began."""
        self._unfollow: Callable[[], None] | None = None
        self._collectives, self._wrong_collectives = _C.CollectiveCoverage(), 0
        self._listener: _BeforeUpdate | None = _BeforeUpdate(self)

    def _may_idle(self) -> bool:
        """Returns whether this rank may have had no backward pass to run."""
        return False

    def _lost_ranks(self) -> Sequence[int]:
        return self.absent

    def _stops_for_device(self) -> bool:
        """Returns whether a faulty device would count as damage that stops the job."""
        return False

    @contextmanager
    def containing_errors(self) -> Iterator[None]:
        """No error of a check may reach the training. The core tells the other ranks."""
        try:
            yield
        except Exception as error:
            if is_interrupt(error):
                raise
            self.core.give_up(f"a check has failed: {type(error).__name__}: {error_line(error)}")

    def begin_early(self) -> None:
        """Verifies operators until restart(). Unlike a step, this does not import Dynamo."""
        self._thread = os.getpid(), threading.get_ident()
        self.core.begin_step(0)

    def begin_step(self, step: int) -> None:
        self.end_step()
        self._thread = os.getpid(), threading.get_ident()
        with self.containing_errors():
            self._report_check()
        self._attached, self._passes, self._begun = {}, None, step
        self._is_check = self.core.begin_step(step)
        if self._is_check:
            self._lacks_optimizer = True
            with self.containing_errors():
                observe_flash_attn()
                self._attached["moment"] = self._monitor.moment(step)
                self._follow_launches()

    def _report_check(self) -> None:
        if self._is_check and (check := Verified(**self.core.current())).steps:
            whole, root = _joined(self._passes, check), self._monitor.root()
            is_frozen = not whole.in_backward and self._monitor.optimizers.are_frozen()
            unseen = self._unseen.describe(whole, root, is_frozen or self._may_idle())
            self._attached |= {"unseen": unseen, "frozen": is_frozen}
            if root is None and not self._monitor.optimizers.all():
                self._attached["infers"] = not (whole.in_backward or whole.unseen)
        self._send()

    def _send(self) -> None:
        if self._attached:
            with self.containing_errors():
                self.core.attach(*texts_of(self._attached))

    def is_checking(self) -> bool:
        return self._is_check and self._unfollow is not None

    def _follow_launches(self) -> None:
        if self._unfollow is None:
            self._unfollow = weakref.finalize(self, follow_launches(self.core.pause))

    def end_step(self, wait: bool = False) -> None:
        if wait:
            self._send()
        self.core.end_step(wait)
        if self._unfollow is not None:
            self._unfollow()
            self._unfollow = None

    def restart(self) -> None:
        """Makes the next step due, whose number may be any. Call it on every rank."""
        self.core.restart()
        self._period, self._is_check, self._attached = -1, False, {}
        for each in self._monitor.inspections(all=True):
            each.restart()

    def before_update(self, optimizer: Optimizer) -> None:
        is_due = self._lacks_optimizer or self.is_checking()
        if not is_due or self._thread != (os.getpid(), threading.get_ident()):
            return
        if is_in_backward() or is_capturing():  # A callback would end with the pass's node.
            return
        self.core.pause(True)
        try:
            with tolerating_errors():
                for each in self._monitor.inspections(all=True):
                    each.before_update(optimizer)
        finally:
            self.core.pause(False)
        if not self._lacks_optimizer:
            return
        self._lacks_optimizer = False
        # A step that has begun in the optimizer's hook includes the saving of the step before.
        if began := self._attached.get("moment"):
            now = max(began.time, time.time() - _FILE_CLOCK_LAG)
            self._attached["moment"] = began._replace(time=now)
        with self.containing_errors():
            if not self.is_checking():
                self._passes = Verified(**self.core.current())
            self.core.verify_rest()
            self._follow_launches()

    def follow_suspect(self) -> bool:
        """Verifies the next steps. The first also inspects the model, which may be the cause.

        Returns False if the checks have ended.
        """
        self.core.follow_suspect()
        self._wants_inspection = True
        return not self.has_ended

    def inspect(self, step: int) -> dict[str, Any]:
        """Returns reports to attach(), if they are due. Call it while nothing is verified."""
        is_extra = step // self._every == self._period
        if self.has_ended or (is_extra and not (self._wants_inspection and self.core.is_due(step))):
            return {}
        reports = self._monitor.report(step)
        self._period, self._wants_inspection = step // self._every, False
        return {"reports": reports, "extra": is_extra}

    def attach(self, reports: dict[str, Any]) -> None:
        self._attached |= reports

    def verified(self) -> Verified:
        own = self._unseen.added_to(Verified(**self.core.operators()))
        shared = self.messages.verified if self.messages else Counter[str]()
        return replace(own, collectives=dict(Counter(own.collectives) + shared))

    def summary(self) -> str:
        clauses = (each.summary() for each in self._monitor.inspections())
        return "; ".join([str(self.verified()), *filter(None, clauses)])

    def metrics(self) -> dict[str, float]:
        return {"wrong_collectives": self._wrong_collectives}

    def _collect(self, monitor: Monitor, step: int | None) -> _C.VerifierResults:
        """Without a step, it reads what all ranks have posted in post_before()."""
        messages, lone_ends = self.messages, dict[int, bytes]()

        def merge(
            checked: int, texts: Mapping[int, str], fetch: Callable[[int], bytes | None]
        ) -> str:
            merged = merge_attachments(monitor, texts, fetch)
            if self._is_default and isinstance(merged.get("reports"), str):
                raise Error(merged["reports"])
            is_periodic = "reports" in merged and not merged["extra"]  # All groups have those.
            if messages is not None and is_periodic and checked in lone_ends:
                merged["messages"] = messages.share(checked, lone_ends[checked])
            return json.dumps(merged)

        share = None if messages is None else lone_ends.__setitem__
        return self.core.collect(step, self._lost_ranks(), merge, share, self._stops_for_device)

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        """Takes in the results of all ranks."""
        yield from self._take(monitor, step, self._collect(monitor, step.number))

    def post_before(self, step: int) -> Outstanding:
        """Ends the checks before `step`, and posts their results. That of `step` goes on."""
        if self._begun < step:
            self.end_step()
            with self.containing_errors():
                self._report_check()
            self._is_check, self._attached = False, {}
        return self._with_messages(self.core.post_collected())

    def take_posted(self, monitor: Monitor, step: int) -> Iterator[Finding]:
        """Call it on every rank, once all have returned from post_before()."""
        yield from self._take(monitor, Step(step - 1), self._collect(monitor, None))

    def outstanding(self) -> Outstanding:
        return self._with_messages(self.core.outstanding())

    def _with_messages(self, own: int) -> Outstanding:
        """No rank waits for another group, so only later steps can compare their messages."""
        is_open = self.messages is not None and not self.messages.are_judged()
        return max(Outstanding(own), Outstanding.MISSED if is_open else Outstanding.NOTHING)

    def _take(self, monitor: Monitor, step: Step, found: _C.VerifierResults) -> Iterator[Finding]:
        if found.has_ended:
            yield self._end(self._missed(step.number, found.problem))
            _C.tell_own_errors(monitor.core, self.core)
        else:
            yield from self._findings(monitor, step, found)

    def _end(self, missed: Missed) -> Notice:
        self.has_ended, self._lacks_optimizer = True, False
        return _C.ended_checks(missed.step, missed.reason)

    def _findings(
        self, monitor: Monitor, step: Step, found: _C.VerifierResults
    ) -> Iterator[Finding]:
        checked = step.number if found.step is None else found.step
        topics = [(attached, json.loads(text)) for attached, text in found.attachments]
        if found.step is not None:
            yield CheckArrived(checked, has_error=not found.passed)
            if not any(isinstance(each, ReplicaComparison) for each in monitor.inspections()):
                yield NotCovered(_C.UNCOMPARED)
        for attached, merged in topics:  # The advice of a verdict says what is not covered.
            if "unseen" in merged:
                yield from self._unseen.judge(attached, merged["unseen"], monitor.ranks)
            if frozen := merged.get("frozen"):
                who = monitor.ranks.name(ranks_in(frozen))
                yield NotCovered(f"any training on {who}, where all is frozen", key="frozen")
            if inferring := merged.get("infers"):
                who = monitor.ranks.name(ranks_in(inferring))
                yield NotCovered(f"any training on {who}, where none was seen", key="infers")
        yield from map(self.count, found.collectives)
        yield from (_C.improbable_sum(each.step, each.reason) for each in found.improbable_sums)
        diagnoses = {
            rank: Diagnosis(outcome, reason, operator=name)
            for rank, outcome, reason, name in found.verdicts
        }
        if diagnoses:
            yield Diagnosed(checked, diagnoses)
        for attached, merged in topics:
            if "messages" in merged and self.messages is not None:
                own = found.own_messages.get(attached, b"")
                self.messages.add(attached, merged["messages"], own, monitor.ranks)
            moment = Moment(*merged["moment"]) if "moment" in merged else None
            reports, is_extra = merged.get("reports"), merged.get("extra", False)
            yield Inspected(attached, moment, reports, is_extra, step.number - attached)
        if found.step is not None:
            yield Notice("check-summary", checked, {"summary": self.summary()})
            yield from self._collectives.after_check(checked, self.core, self._is_default)
        for devices in _C.evidence_on_devices(found, checked, self._unseen.has_seen_passes):
            yield CheckEnded(checked, devices)
        if found.problem:
            yield self._missed(step.number, found.problem)
            _C.tell_own_errors(monitor.core, self.core)

    def _missed(self, step: int, problem: str) -> Missed:
        return _C.missed_check(step, problem)

    def count(self, wrong: _C.WrongCollective) -> WrongCollective:
        """Counts a wrong collective, and returns its finding."""
        self._wrong_collectives += 1
        return _C.wrong_collective(wrong)

    def finish(self, monitor: Monitor) -> tuple[()]:
        self._listener = None
        self._tell_last_errors(monitor)
        self._thread = None
        return ()

    def before_close(self, monitor: Monitor) -> tuple[()]:
        if not is_in_backward():  # No step can end there.
            self._tell_last_errors(monitor)
        return ()

    def _tell_last_errors(self, monitor: Monitor) -> None:
        """Waits for the last results, which the other ranks may no longer be there to read."""
        if self._thread is not None and self._thread[0] == os.getpid():
            self.end_step(wait=not is_capturing())
            _C.tell_own_errors(monitor.core, self.core)


class _BeforeUpdate(Listener):
    """The hooks in torch end with this object, although the program may keep its Verifier."""

    def __init__(self, checks: Checks) -> None:
        self._checks = weakref.ref(checks)
        listen(self, breaks_graphs=True)

    def before_call(self, optimizer: Optimizer) -> None:
        if (checks := self._checks()) is not None:
            checks.before_update(optimizer)


def _joined(first: Verified | None, rest: Verified) -> Verified:
    """Adds the counts of two parts of one step."""
    if first is None:
        return rest
    a, b = vars(first), vars(rest)
    sums = {k: a[k] + b[k] for k in ("in_backward", "verified_bytes", "other_bytes")}
    for name in "verified", "unknown", "skipped", "unseen":
        sums[name] = Counter(a[name]) + Counter(b[name])
    return replace(rest, **sums, skip_reason=rest.skip_reason or first.skip_reason)
