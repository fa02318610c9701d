# SPDX-License-Identifier: MIT
"""The source that verifies operators and collectives. Its checks also carry the inspections.

torch_ext/csrc/replicas/periodic_checks.hpp has the order of a check. Its binding calls this class.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from torch.optim import Optimizer

from byzccl import _C
from byzccl._base.interrupts import is_interrupt, tolerating_errors
from byzccl._base.user_input import error_line
from byzccl._monitor.findings import Finding
from byzccl._monitor.monitor import Monitor, Source, Step
from byzccl._monitor.operators.launches import check_trust, follow_launches
from byzccl._monitor.operators.shared_messages import SharedMessages
from byzccl._monitor.operators.unseen import Unseen
from byzccl._monitor.operators.verified import Verified
from byzccl._monitor.optimizers import Listener, listen
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.custom_operators import observe_flash_attn
from byzccl._torch.tensors import is_capturing

_FILE_CLOCK_LAG = 0.02
"""Linux takes the times of files from a coarse clock, which is behind by less than this."""
_MISSED = 1
"""Outstanding::kMissed of byzccl_verifier.hpp."""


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
        self._order = _C.PeriodicChecks()
        self.absent: Sequence[int] = ()
        """The ranks that take no part in the checks."""
        self.messages: SharedMessages | None = None
        """It takes the messages and collectives that involve ranks outside of the monitor's."""
        self._attached: dict[str, Any] = {}
        """What the merge gets from this rank about the step that has begun last."""
        self._unseen = Unseen()
        self._begun = 0
        self._is_check = False
        """Whether that step is verified from its beginning."""
        self._passes: Verified | None = None
        """That step's first part, if an evaluation has interrupted it before the optimizer."""
        self._thread: tuple[int, int] | None = None
        self._lacks_optimizer = False
        """Whether no optimizer has stepped since the last verified step began."""
        self._unfollow: Callable[[], None] | None = None
        self._listener: _BeforeUpdate | None = _BeforeUpdate(self)

    def _may_idle(self) -> bool:
        """Returns whether this rank may have had no backward pass to run."""
        return False

    def _lost_ranks(self) -> Sequence[int]:
        return self.absent

    def _can_exclude(self) -> bool:
        return True

    def _why_no_step(self, step: int) -> str | None:
        return None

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
            self._attached |= {"unseen": unseen, "is_frozen": is_frozen}
            if root is None and not self._monitor.optimizers.all():
                self._attached["infers"] = not (whole.in_backward or whole.unseen)
        self._send()

    def _send(self) -> None:
        if self._attached:
            with self.containing_errors():
                self._order.attach(self, **self._attached)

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
        self._order.restart(self)
        self._is_check, self._attached = False, {}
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
                if (start := self._monitor.host.start) is not None:
                    start.before_update(optimizer)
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
        """Verifies the next steps. Returns False if the checks have ended."""
        self._order.follow_suspect(self)
        return not self.has_ended

    def inspect(self, step: int) -> _C.ModelReports | None:
        """Returns reports to attach(), if they are due. Call it while nothing is verified."""
        return None if self.has_ended else self._order.inspect(self, step)

    def attach(self, reports: _C.ModelReports | None) -> None:
        if reports is not None:
            self._attached["reports"] = reports

    def verified(self) -> Verified:
        own = self._unseen.added_to(Verified(**self.core.operators()))
        shared = self.messages.verified if self.messages else Counter[str]()
        return replace(own, collectives=dict(Counter(own.collectives) + shared))

    def summary(self) -> str:
        clauses = (each.summary() for each in self._monitor.inspections())
        return "; ".join([str(self.verified()), *filter(None, clauses)])

    def metrics(self) -> dict[str, float]:
        return {"wrong_collectives": self._order.wrong_collectives}

    def _collect(self, step: int | None) -> _C.VerifierResults:
        """Without a step, it reads what all ranks have posted in post_before()."""
        return self._order.collect(self, step, self._lost_ranks())

    def _take(self, step: int, found: _C.VerifierResults) -> None:
        if found.has_ended:
            self._end()
        self._order.take(self, step, found)

    def _end(self) -> None:
        self.has_ended, self._lacks_optimizer = True, False

    def after_step(self, monitor: Monitor, step: Step) -> Iterable[Finding]:
        """Takes in the results of all ranks."""
        self._take(step.number, self._collect(step.number))
        return ()

    def post_before(self, step: int) -> int:
        """Ends the checks before `step`, and posts their results. That of `step` goes on."""
        if self._begun < step:
            self.end_step()
            with self.containing_errors():
                self._report_check()
            self._is_check, self._attached = False, {}
        return self._with_messages(self.core.post_collected())

    def take_posted(self, step: int) -> None:
        """Call it on every rank, once all have returned from post_before()."""
        with self.containing_errors():
            self._take(step - 1, self._collect(None))

    def outstanding(self) -> int:
        return self._with_messages(self.core.outstanding())

    def _with_messages(self, own: int) -> int:
        """No rank waits for another group, so only later steps can compare their messages."""
        return own if self.messages is None or self.messages.are_judged() else max(own, _MISSED)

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
