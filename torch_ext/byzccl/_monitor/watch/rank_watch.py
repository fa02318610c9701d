# SPDX-License-Identifier: MIT
"""The watch, which gives a robustified model's steps to the monitor, and shows its suspects."""

from __future__ import annotations

import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import groupby

import torch

from byzccl import _C
from byzccl._base.arguments import integer_of
from byzccl._base.process_end import at_end_of_child, ending_error, fail_at_exit
from byzccl._base.user_input import user_path
from byzccl._base.verdict import NO_RANK
from byzccl._collectives import capture
from byzccl._collectives.voters import Voters
from byzccl._messages import failure, say, warn_in_python
from byzccl._monitor.job import Job, Reduction, Reductions, Suspects
from byzccl._monitor.monitor import Monitor, Step
from byzccl._monitor.watch.rule_traits import blindness, tolerated
from byzccl._monitor.watch.suspicion import Limits, RankRecord
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import outside_compiler
from byzccl.errors import FaultyDeviceError, SuspectError

_REPLAY_PAUSE = 0.005
"""The seconds between two looks at the replays of a CUDA graph."""
_PATIENCE = _C.Outliers.PATIENCE


def _unconfirmed(outliers: _C.Outliers, monitor: Monitor) -> Suspects:
    return set(outliers.unconfirmed(monitor.core).items())


class Watch:
    """Keeps a record of each rank. byzccl.watch() gives `robust.watch` other settings."""

    def __init__(
        self,
        owner: object,
        source: Reductions,
        voters: Voters,
        *,
        limits: Limits = Limits(),  # noqa: B008
        policy: str = "warn",
        on_exceed: str = "raise",
        log: str | os.PathLike[str] | None = None,
        on_suspect: Callable[[RankRecord], object] | None = None,
    ) -> None:
        """Closes when `owner`, held weakly, is destroyed. byzccl.watch() describes the options."""
        self.source = source
        self.voters = voters
        self._lock: AbstractContextManager[object] = nullcontext()
        """It becomes a real lock when a second thread starts to follow replays."""
        job = getattr(owner, "_job", None)
        self._job = job if isinstance(job, Job) else Job(owner, source, voters)
        self._monitor = self._job.monitor
        self._monitor.open_log(log)
        self._limits, self._policy, self._on_exceed = limits, policy, on_exceed
        self._monitor.host.voters = self._job.voters
        store = _C.TimedStore(self._job.voters.store, _C.Outliers.STORE_LIMIT_MS)
        has_recipe = getattr(owner, "against", None) is not None
        self._outliers = _C.Outliers(
            self._monitor.host, store, has_recipe, _PATIENCE, limits, policy, on_exceed
        )
        self._monitor.driver.watch(self._outliers)
        if voters.subgroups == 1:  # A suspect makes a check due, so all ranks must know it.
            self._job.suspects = partial(_unconfirmed, self._outliers, self._monitor)
        self._job.is_watched = True
        self._on_suspect = on_suspect
        self._closed = False
        self._measure_every = 0
        self._has_given_threshold = False
        self._is_in_callback = False
        self._maker = os.getpid()
        self._end = weakref.finalize(owner, self._close_at_end)
        at_end_of_child(self._close_in_child)
        source.watch(True)

    @property
    def policy(self) -> str:
        """What happens to a suspect, as in byzccl.watch()."""
        return self._policy

    @policy.setter
    def policy(self, policy: str) -> None:
        _C.check_training(has_subgroups=self.voters.subgroups > 1, watch_acts=policy != "warn")
        self._set_options(self.limits, policy, self._on_exceed)

    @property
    def limits(self) -> Limits:
        """The `threshold`, `k` and `m` of byzccl.watch()."""
        return self._limits

    @limits.setter
    def limits(self, limits: Limits) -> None:
        self._set_options(limits, self.policy, self._on_exceed)

    def _set_options(self, limits: Limits, policy: str, on_exceed: str) -> None:
        self._outliers.set_options(limits, policy, on_exceed)
        self._limits, self._policy, self._on_exceed = limits, policy, on_exceed

    @property
    def _suspicion(self) -> _C.Suspicion:
        return self._outliers.suspicion

    def _successor(self, owner: object, rule: str) -> Watch:
        """Returns an open watch with the settings of this closed one."""
        new = Watch(
            owner, self.source, self.voters, limits=self.limits, policy=self.policy,
            on_exceed=self._on_exceed, on_suspect=self._on_suspect,
        )  # fmt: skip
        new._has_given_threshold = self._has_given_threshold
        new._outliers.take_over(self._outliers)
        new._measure(self._measure_every, rule)
        if self._job.is_replayed:
            new._start_thread()
        return new

    def _change(self, limits: Limits, policy: str, on_exceed: str, every: int, rule: str) -> None:
        """The steps so far are judged by the old settings."""
        with self._lock:
            self._take_in(all=True)
            old_limits, old_policy = self.limits, self.policy
            if (every, limits.threshold) != (self._measure_every, old_limits.threshold):
                self._measure(every, rule, limits.threshold)
            self._set_options(limits, policy, on_exceed)
            if (limits, policy) != (old_limits, old_policy) and self._suspicion.next_step > 0:
                step = self._job.next_step()
                self._monitor.reporter.write("watch", step=step, policy=policy, **limits._asdict())

    def _use_log(self, log: str | os.PathLike[str] | None) -> None:
        """Only another file begins a new run."""
        with self._lock:
            if log is not None and user_path(log).absolute() != self._monitor.reporter.log.path:
                self._monitor.open_log(log)

    def _reopen(self) -> None:
        """Starts again after close(), with the same settings and the job's current voters."""
        has_given_threshold = self._has_given_threshold
        Watch.__init__(
            self, self._job.owner(), self.source, self._job.voters, limits=self.limits,
            policy=self.policy, on_exceed=self._on_exceed, on_suspect=self._on_suspect,
            log=self._monitor.reporter.log.path,
        )  # fmt: skip
        self._has_given_threshold = has_given_threshold

    def _measure(self, every: int, rule: str, threshold: float | None = None) -> None:
        """Measures distances once in `every` steps, with the f of `rule`."""
        f = tolerated(rule, len(self.voters.machines) // self.voters.subgroups)
        threshold = self.limits.threshold if threshold is None else threshold
        finite = min(threshold, sys.float_info.max)  # A rule takes no infinite one.
        self.source.measure(every, _C.Rule(f"guarded_mean(f={f}, threshold={finite})"))
        self._measure_every = every

    def begin_anew(self) -> None:
        """Forgets all steps, as after a checkpoint was loaded. Ignored ranks stay ignored."""
        with self._lock:
            self._job.first = 0
            self._outliers.forget_steps()

    @outside_compiler
    def look(self) -> None:
        """Processes the steps since the last call. Call it between steps, on every rank.

        `robustify` calls it before each step. It blocks only when a new suspect has yet to report
        its parameter, and then for up to a second. Raises SuspectError on all ranks if the policy
        or `on_exceed` requires it, and FaultyDeviceError if `on_fault` does.
        """
        if not self._closed:
            self._look()
        self._job.nesting.run(self._monitor.before_step)

    def _look(self) -> None:
        self._take_due()
        is_training = torch.is_grad_enabled() or is_in_backward()  # One rank may evaluate alone.
        if is_training and self._job.starts_log_early:
            self._monitor.reporter.start_log()
        if is_training and not self.voters.may_join():
            self._monitor.act()
        try:
            self._outliers.act(self._monitor.core)
        except SuspectError as error:
            self._monitor.record_warning(failure(error))
            raise

    def _look_in_join(self, has_joined: bool) -> None:
        """Runs before each reduction under Join, also on the ranks that have run out of data.

        Only here can all ranks raise: at the time of look(), those ranks wait in a collective.
        """
        if has_joined:
            self._take_due()
            if self._monitor.settings.verify_every:
                self._job.nesting.run(self._monitor.before_step)
        if self._closed:
            return
        self._monitor.act()
        if has_joined and self.policy == "ignore":  # The other ranks have applied it in look().
            self._outliers.act(self._monitor.core)

    def suspects(self) -> tuple[RankRecord, ...]:
        """Returns the records of the current suspects, in rank order.

        On a CUDA device reports are read one step late, so the newest step may be missing. After a
        capture it waits for all replays, so that the ranks agree. Issues a UserWarning if no
        outlier can be identified because no distances are measured. In a job with subgroups, this
        and ranks() cover the caller's subgroup (docs/guide/gpus.md).
        """
        with self._lock:
            self._take_in(all=self._job.is_replayed)
            if self._suspicion.is_blind():
                warn_in_python(blindness(self._outliers.rule), UserWarning, stacklevel=2)
            return self._outliers.suspects(self._monitor.core)

    def ranks(self) -> tuple[RankRecord, ...]:
        """Returns the records of all ranks, whether they are suspects or not."""
        with self._lock:
            self._take_in(all=self._job.is_replayed)
            return self._outliers.records(self._monitor.core)

    def release(self, rank: int) -> None:
        """Clears the rank's record. If it was ignored, it counts again from the next step on.

        Call it on every rank, between the same two steps. The rank -1, which the verdicts
        "collective" and "damage" have, clears those; later steps are still not clean.
        """
        rank = integer_of(rank, "rank")
        with self._lock:
            if rank != NO_RANK:
                self._take_in(all=self._job.is_replayed)
            self._monitor.driver.release(rank, self._job.next_step())

    def close(self) -> None:
        """Processes the last steps, inspects the model, and stops watching.

        It waits for a CUDA device. With `verify_every`, or an `on_fault` that raises, it also waits
        for up to 2 s for the other ranks to close, so that all take in the last check and learn of
        damage on any. Raises FaultyDeviceError as `on_fault` says, unless that has stopped the job
        before. Ignored ranks stay ignored until they are released. If a signal handler has
        interrupted byzccl's work on a step, the call returns at once, and takes effect after that.
        """
        self._close(ending_error())

    def _close_for_restart(self) -> None:
        """The job goes on, so an exception that the caller is handling is no failure."""
        self._close(None, restarts=True)

    def _close(self, error: BaseException | None, restarts: bool = False) -> None:
        if self._closed or os.getpid() != self._maker:
            return
        # No step follows the end of the owner, so that close cannot wait for one.
        if not self._job.has_ended and self._job.nesting.defers(
            partial(self._close, error, restarts)
        ):
            return
        self._job.last_error()
        with self._lock:
            self._take_due(all=True)
            if self._closed:  # on_suspect or a signal handler has done that meanwhile.
                return
            self._closed, self._job.is_watched = True, False
        self._end.detach()
        self.source.watch(False)
        try:
            if not restarts:
                self._monitor.before_close()
        finally:
            self._monitor.close(error, may_stop=not restarts)

    def _close_at_end(self, is_collected: bool = True) -> None:
        self._job.has_ended = True
        try:
            self._close(ending_error(is_collected))
        except FaultyDeviceError as error:
            fail_at_exit(error.exit_code)

    def _close_in_child(self) -> None:
        settings = self._monitor.settings
        if self._monitor.reporter.log.path or settings.verify_every or settings.stops:
            self._close_at_end(is_collected=False)

    def _follow_replays(self) -> None:
        """Starts a thread that processes the steps, because a CUDA graph's replays call no look().

        Raises InvalidArgument if the settings do not allow that.
        """
        if self._job.is_replayed:
            return
        if not self._closed:
            capture.check_watch(self.policy, self._on_exceed, self._measure_every)
        self._start_thread()

    def _start_thread(self) -> None:
        self._take_in(all=True)
        self._lock = threading.RLock()
        self._job.note_capture()
        threading.Thread(target=self._follow, name="byzccl-watch", daemon=True).start()

    def _follow(self) -> None:
        while not self._closed:
            time.sleep(_REPLAY_PAUSE)
            try:
                self._take_in()
            except Exception:  # No caller is there to get it.
                say("watch-error")

    def _may_become_suspect(self) -> bool:
        """Returns whether one more finite gradient can make this process's voter a suspect."""
        return not self._closed and self._suspicion.is_near(self.voters.own)

    def _unconfirmed_suspects(self) -> list[RankRecord]:
        """Returns the suspects without the verdict "device". Their records have no self-reports."""
        rows = [] if self._closed else sorted(_unconfirmed(self._outliers, self._monitor))
        return [self._suspicion.record(row, self.voters.machines[row], False) for row, _ in rows]

    def _take_in(self, all: bool = False) -> None:
        """Serves the program's calls, which a signal handler may make in the middle of a step."""
        if not self._job.nesting.is_inside() and (all or not is_in_backward()):
            self._take_due(all)

    def _untaken(self, all: bool) -> list[tuple[int, _C.Report]]:
        """Returns the reports that the monitor has yet to get, with their steps."""
        if self._closed or self._job.nesting.is_inside():
            return []
        first = self._job.first
        steps = self.source.steps(self._suspicion.next_step - first, all)
        return [(first + each.step, each.report) for each in steps]

    def _take_due(self, all: bool = False) -> None:
        # The garbage collector would close the watch in the middle of a step if it freed the owner.
        owner = self._job.owner()
        with self._lock:
            if not self._closed and not self._is_in_callback:
                self._process_steps(all)
        del owner

    def _call_back(self, on_suspect: Callable[[RankRecord], object], record: RankRecord) -> None:
        """Replays arrive in batches, which the callback must neither cut short nor repeat."""
        if not self._job.is_replayed:
            on_suspect(record)
            return
        self._is_in_callback = True
        try:
            on_suspect(record)
        except (Exception, SystemExit):
            say("callback-error")
        finally:
            self._is_in_callback = False

    def _process_steps(self, all: bool) -> None:
        nesting, outliers, first = self._job.nesting, self._outliers, self._job.first
        # A signal handler may have raised in the last call.
        nesting.run(partial(outliers.count_lasting, self._monitor.core))
        steps = self.source.steps(self._suspicion.next_step - first, all)
        for number, reductions in groupby(steps, lambda reduction: first + reduction.step):
            nesting.run(partial(self._process_step, number, list(reductions)))
            for record in iter(outliers.take_new_suspect, None):
                if self._on_suspect:
                    self._call_back(self._on_suspect, record)

    def _process_step(self, number: int, reductions: list[Reduction]) -> None:
        # on_suspect or a signal handler may have closed the watch, or have taken in this step.
        if not self._closed and number >= self._suspicion.next_step:
            self._monitor.after_step(Step(number, reductions))
