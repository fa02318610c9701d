# SPDX-License-Identifier: MIT
"""byzccl.verify(), which verifies operators in any job, and changes nothing about it."""

from __future__ import annotations

import atexit
import os
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer
from typing_extensions import Self

from byzccl import _C
from byzccl._base.arguments import count_of, type_name
from byzccl._base.machine import Machine, this_machine, with_index
from byzccl._base.may_differ import MayDiffer, MustMatch
from byzccl._base.process_end import at_end_of_child, ending_error, fail_at_exit
from byzccl._base.ranks import Ranks, listed
from byzccl._base.settings import OnFault, Settings, settings_of, steps_of
from byzccl._base.timeouts import Timeout
from byzccl._base.user_input import create_file, user_path
from byzccl._base.verdict import Verdict
from byzccl._collectives.equal_variables import compare_variables
from byzccl._collectives.store_meeting import Attempt, timed, wait_until
from byzccl._messages import say
from byzccl._monitor.findings import NotCovered, Notice
from byzccl._monitor.model import WeakModel
from byzccl._monitor.monitor import KnownFaults, Monitor, Step
from byzccl._monitor.nesting import Nesting
from byzccl._monitor.operators.verified import Verified
from byzccl._monitor.sources.checks import Checks
from byzccl._monitor.sources.finite_values import FiniteValues
from byzccl._monitor.sources.kept_sums import KeptSums
from byzccl._monitor.sources.meetings import Meetings
from byzccl._monitor.sources.model_check import TIMEOUT, ModelCheck
from byzccl._monitor.sources.observed_replicas import ObservedReplicas
from byzccl._monitor.sources.saves import Saves
from byzccl._monitor.sources.saving import Saving
from byzccl._monitor.sources.stalls import ObservedStalls
from byzccl._monitor.sources.start import Start
from byzccl._monitor.verifier.machines import Machines
from byzccl._monitor.verifier.resumption import Resumption
from byzccl._monitor.verifier.skipped_updates import SkippedUpdates
from byzccl._monitor.verifier.steps import StepEnd, Steps
from byzccl._monitor.verifier.updates import Updates
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.c10d import store_of
from byzccl._torch.compiler import check_callbacks, outside_compiler
from byzccl._torch.progress import around_join, check_progress
from byzccl._torch.tensors import is_capturing
from byzccl.errors import Error, FaultyDeviceError, InvalidArgument

_SKIPS_BEFORE_LOOK = 8
"""The model is searched for damage once a GradScaler has skipped so many updates in a row."""
_MOST_UNENDED = 1024
"""With `manual_steps`, a warning follows this many updates before the first call of step()."""
_ATTEMPT_LOOKS = 32
"""Until its first check, a rank asks in so many updates whether the job is in a later attempt."""
_FOLLOWING_SECONDS = 2.0
"""In their second update after a restart, the ranks wait so long for those that have to follow."""


def verify(
    every: int | None = None,
    *,
    log: str | os.PathLike[str] | None = None,
    exclude_file: str | os.PathLike[str] | None = None,
    on_fault: OnFault | None = None,
    save_operands: str | os.PathLike[str] | None = None,
    may_differ: MayDiffer = None,
    must_match: MustMatch = None,
    max_bytes: int = _C.MAX_VERIFIED_BYTES,
    manual_steps: bool = False,
    model: torch.nn.Module | None = None,
) -> Verifier:
    """Verifies the operators of the first step and of every `every`-th, to find a faulty device.

    It only observes: the training keeps its bits and its all-reduce. Call it on every rank, in the
    thread that trains, before or after init_process_group(). It works without a process group too.
    A step is one update of the model by its torch.optim.Optimizer, however many calls that takes
    (docs/reference/verification.md). Rank 0 logs the verdicts to the logger "byzccl".
    docs/guide/bad_devices.md has the method and its limits.

    Raises InvalidArgument for invalid types and values, and OSError if `log` cannot be written.

    Args:
        log: a file to which rank 0 appends the checks and verdicts, for `byzccl top` and `report`.
        exclude_file: a file to which rank 0 adds the host of each confirmed device.
        on_fault: what else happens then, on all ranks at the end of the same step: nothing
            ("warn"), FaultyDeviceError ("raise"), or one call of this function with the Verdict.
            "raise" and "raise_if_damaged" also stop the job if only a checkpoint can help
            (docs/guide/operations.md); a function is not called then.
        save_operands: a folder in which a rank saves the operands of its first three failed
            operators, for `byzccl doctor --operands`. They contain weights and training data.
        may_differ: the parameters that may differ between replicas, as in byzccl.ddp.robustify.
            Their names are those that the optimizer has, or else like "AdamW.0.3", with the indices
            of the group and of the parameter.
        must_match: the parameters that are replicas although neither DDP nor a DTensor says so,
            such as the norms of hand-written tensor parallelism. It takes the forms of
            `may_differ`, for all ranks that have them, or a dict of those by process group.
        max_bytes: the limit for the tensors that verification allocates at one time, from 4 KiB to
            1 GiB. A larger operator is verified in part.
        manual_steps: whether the program ends each step with Verifier.step(), because it has no
            such optimizer or counts its steps in another way.
        model: the module that each check searches for damage. By default that is whichever holds
            the optimizers' parameters, so a program without an optimizer needs it for clean steps.
    """
    if model is not None and not isinstance(model, torch.nn.Module):
        raise InvalidArgument(f"model must be a torch.nn.Module or None, got {type_name(model)}")
    if log is not None and not isinstance(log, (str, os.PathLike)):
        raise InvalidArgument(f"log must be a path or None, got {type_name(log)}")
    every = None if every is None else steps_of(every, "every")
    settings = settings_of({
        "verify_every": every, "log": log, "exclude_file": exclude_file,
        "on_fault": on_fault, "save_operands": save_operands, "may_differ": may_differ,
        "must_match": must_match,
    }, only_observes=True)  # fmt: skip
    limit = count_of(max_bytes, "max_bytes")
    verifier = Verifier(settings, settings.log, limit, bool(manual_steps))
    if model is not None:
        verifier._monitor.describe(WeakModel(model))
    return verifier


class Verifier(Saving):
    """The result of byzccl.verify(). It works until close(), the end of a `with`, or the exit."""

    def __init__(
        self, settings: Settings, log: str | os.PathLike[str] | None, max_bytes: int, manual: bool
    ) -> None:
        path = None if log is None else user_path(log).absolute()
        self._monitor = Monitor(_alone(), settings._replace(log=path))
        self._source = checks = Checks(self._monitor, max_bytes)
        self._replicas = ObservedReplicas()
        values = FiniteValues()
        self._stalls = self._monitor.host.stalls = ObservedStalls(values)
        self._start = Start(is_ready=False)
        inspections = KeptSums(), values, KnownFaults(), self._replicas
        meetings = Meetings(lambda: checks.absent)
        meetings.pause = checks.core.pause
        self._nesting, self._is_action_due = Nesting(), False
        self._model_check = ModelCheck(values, meetings, self._nesting)
        self._model_check.checks, this = checks, weakref.proxy(self)
        self._model_check.knows_ranks = lambda: not this._are_ranks_due
        self._saves = Saves(self._monitor, values, meetings.unverified)
        for source in *inspections, checks, self._model_check, self._saves:
            self._monitor.add(source)
        if settings.on_fault == "raise_if_damaged":
            self._monitor.host.start = self._start
        self._core, self._is_manual = checks.core, manual
        self._log = self._monitor.settings.log
        if _job_rank() == 0:
            self._monitor.verdicts.recall_faults(self._log)
        if self._log and _job_rank() == 0:
            create_file(self._log)
        self._first_log_size = _size_of(self._log)
        self._group: Callable[[], dist.ProcessGroup | None] = lambda: None
        self._size, self._are_ranks_due = 1, True
        self._store: _C.TimedStore | None = None
        self._attempt: Attempt | None = None
        """It is None once the ranks are known to be in the same one."""
        self._attempt_looks = self._earlier_checks = 0
        self._machines: Machines | None = None
        self._resumption: Resumption | None = None
        """It is for a script that cannot call load_state_dict()."""
        self._resumed_at: int | None = None
        """The steps of that script's checkpoint, until the run log has them."""
        self._step, self._has_stepped, self._process = 0, False, os.getpid()
        self._rank, self._unended = _job_rank(), 0
        self._cause = ""
        """Why no step ends, once a warning has said so."""
        self._checks: Checks | None = checks
        """It is None after close()."""
        self._updates: Updates | None = None
        self._ignore_joins: Callable[[], None] = lambda: None
        self._ignore_skips: Callable[[], None] = lambda: None
        self._begin(checks)
        atexit.register(self._close_at_end)
        at_end_of_child(self._close_at_end)

    def _begin(self, checks: Checks) -> None:
        check_progress()
        check_callbacks()
        self._steps = Steps()
        self._updates = Updates(
            self._note, self._after_update, self._warn, follows_passes=not self._is_manual
        )
        if not self._is_manual:
            self._ignore_joins = around_join(self._around_join)
        self._ignore_skips = SkippedUpdates(
            checks.is_checking, self._warn_of_skips, self._after_skip
        ).close
        checks.begin_step(0)

    @outside_compiler
    def step(self) -> None:
        """Ends a step, with `manual_steps`. Raises InvalidArgument and FaultyDeviceError."""
        if not self._is_manual:
            raise InvalidArgument("step() needs byzccl.verify(manual_steps=True)")
        if is_in_backward():
            raise InvalidArgument("step() cannot be called in a backward pass")
        if not is_capturing():
            self._advance(lambda: self._end_step(StepEnd(self._step + 1), self._follow_group()))

    @property
    def verifies_next_step(self) -> bool:
        """Whether the coming step is verified, and should therefore replay no CUDA graph.

        It is the same on all ranks, and changes only when a step ends.
        """
        return self._checks is not None and self._checks.is_checking()

    def verdicts(self) -> tuple[Verdict, ...]:
        """Returns the last verdict of each rank that has one, and then that on a collective."""
        return self._monitor.record.verdicts()

    def release(self, rank: int) -> None:
        """Trusts the rank's device again, after this run or an earlier one has confirmed it.

        Call it on every rank, between the same two steps. Raises InvalidArgument if there is no
        such rank. The ranks of a process group are known after its second step.
        """
        if count_of(rank, "rank") >= (size := len(self._monitor.ranks.machines)):
            raise InvalidArgument(f"rank {rank} is not among the {size} ranks that are known")
        self._monitor.driver.release(rank, self._step)
        self._core.release(rank)

    def verified(self) -> Verified:
        """Returns what this rank has verified in the steps whose results have arrived."""
        return self._source.verified()

    def metrics(self) -> dict[str, float]:
        """Returns finite numbers for a dashboard; docs/reference/run_log.md lists them."""
        return self._monitor.reporter.metrics()

    def state_dict(self) -> dict[str, Any]:
        """Returns the number of steps, the last clean step and the confirmed devices."""
        step = self._step if self._is_manual else self._steps.count()
        return {"step": step, **self._monitor.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a state_dict() of any number of ranks, on every rank. Raises InvalidArgument."""
        if not isinstance(state, Mapping):
            raise InvalidArgument(f"state must be a dict, got {type_name(state)}")
        step = count_of(state.get("step"), "step")
        self._monitor.load_state_dict(state, step)
        self._steps.restart(step)
        self._restart(step)
        if self._checks is not None:
            self._checks.begin_step(step)

    @outside_compiler
    def check_model(self, timeout: Timeout = TIMEOUT) -> bool:
        """Inspects the model now, and returns whether it is sound. Call it before a save.

        It works like Robust.check_model(), but repairs nothing. Each rank checks only itself until
        the second step of a process group. Raises InvalidArgument after close().
        """
        if self._checks is None:
            raise InvalidArgument("check_model() cannot be called after close()")
        return self._model_check.run(self._monitor, self._step, timeout)

    def close(self) -> None:
        """Inspects the model, and stops verifying.

        It waits for a CUDA device, and for up to 2 s for the other ranks to close, so that all
        take in the last check and learn of damage on any. Raises FaultyDeviceError as `on_fault`
        says, unless that has stopped the job before. If a signal handler has interrupted byzccl's
        work on a step, the call returns at once, and takes effect after that.
        """
        if self._nesting.defers(self.close):
            return
        checks, updates, self._checks, self._updates = self._checks, self._updates, None, None
        if checks is None or os.getpid() != self._process:
            return
        atexit.unregister(self._close_at_end)
        if updates is not None:
            updates.close()
        self._ignore_joins()
        self._ignore_skips()
        self._follow_rank()
        checks.end_step()
        error = ending_error()
        try:
            # It comes first, because the check of the step that has not ended must stay unposted.
            self._monitor.take(
                self._model_check.name, self._model_check.before_close(self._monitor)
            )
        finally:
            self._finish(
                checks, error, "" if self._is_manual or updates is None else updates.cause()
            )

    def _finish(self, checks: Checks, error: BaseException | None, cause: str) -> None:
        checks.end_step(wait=not is_capturing())
        if self.verified().failed and len(self._monitor.ranks.machines) == 1 and not self._store:
            self._collect(self._step)
        if (error is not None or self.verified().failed) and self._may_begin_run():
            self._open_log_early()  # The log would otherwise still show the previous run.
        self._monitor.finish()
        self._report_end(cause)
        self._monitor.close(error, may_stop=True)

    def _close_at_end(self) -> None:
        self._model_check.has_ended = lambda: True
        try:
            self.close()
        except FaultyDeviceError as error:
            fail_at_exit(error.exit_code)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _restart(self, step: int) -> None:
        self._step = step
        if self._checks is not None:
            self._checks.restart()

    def _warn(self, cause: str) -> None:
        """Says once why no step ends."""
        self._follow_rank()
        if not self._cause:
            self._cause = cause
            if self._rank == 0:
                self._open_log_early()
                say("no-steps", cause=cause)

    def _warn_of_skips(self, count: int, is_second_turn: bool) -> None:
        """Rank 0 has the first turn. One other rank warns if it has not, as for a later stage."""
        self._follow_rank()
        if is_second_turn == (self._rank == 0):
            return
        first = "0"
        if self._store is not None:
            with suppress(Error):
                first = self._store.put_first(f"skipped/{count}", str(self._rank))
        if self._rank in (0, int(first)):
            notice = Notice("non-finite-steps", self._step, {"count": count}, is_local=True)
            self._open_log_early()
            self._monitor.reporter.tell(notice)

    def _after_skip(self, count: int, is_final: bool) -> None:
        """No step may end any more, so this cannot wait for a check."""
        if count == _SKIPS_BEFORE_LOOK or is_final:
            self._monitor.driver.after_skip(self._step, is_final)
        if is_final:
            self._act()

    def _position(self) -> tuple[Monitor, int]:
        return self._monitor, self._step

    def _act(self) -> None:
        self._monitor.act()

    def _open_log_early(self) -> None:
        """The run otherwise begins when the ranks know each other, which takes two steps."""
        if self._rank == 0 and not self._monitor.reporter.log.is_open:
            with suppress(OSError):
                self._monitor.open_log(self._log)

    def _may_begin_run(self) -> bool:
        """At its end, a launcher must not hide the run that its children have logged."""
        return self._log is not None and _size_of(self._log) == self._first_log_size

    def _report_end(self, cause: str) -> None:
        if cause:
            self._warn(cause)

    def _follow_rank(self) -> None:
        """A spawned process may know its rank only while it has a process group."""
        if dist.is_initialized():
            self._rank = dist.get_rank()

    def _note(self, optimizer: Optimizer) -> None:
        self._monitor.optimizers.note(optimizer)
        if self._resumption is not None:
            self._resumption.note(optimizer)

    def _advance(self, work: Callable[[], None]) -> None:
        """`on_fault` follows the `work` that may end a step, as a function may call close()."""
        self._is_action_due = False
        self._nesting.run(work)
        if self._is_action_due and self._checks is not None:
            self._act()

    def _after_update(self, optimizer: Optimizer, has_pass: bool) -> None:
        self._advance(partial(self._take_update, optimizer, has_pass))

    def _take_update(self, optimizer: Optimizer, has_pass: bool) -> None:
        if self._checks is None or self._updates is None:
            return
        self._stalls.after_update(optimizer, self._step)
        if not self._is_manual:
            is_new_group = self._follow_group()
            if (end := self._steps.after_update(optimizer, has_pass)) is not None:
                self._end_step(end, is_new_group)
            elif not self._has_stepped and self._updates.has_communicated():
                self._checks.end_step()  # The steps until the ranks agree need no verification.
        elif not self._has_stepped:
            self._unended += 1
            if self._unended == _MOST_UNENDED:
                self._warn("manual_steps is set, and the program does not call step()")

    def _around_join(self, have_all_joined: bool) -> None:
        if not have_all_joined:
            self._follow_group()
            self._steps.before_join()
            return
        own = self._steps.count()
        if self._steps.after_join() and self._checks is not None:
            self._replicas.note_skipped(own, self._steps.count())
            self._restart(self._steps.count())
            self._checks.begin_step(self._step)

    def _follow_group(self) -> bool:
        """Returns whether the default process group is new."""
        group = dist.group.WORLD if dist.is_initialized() else None
        if group is None or self._checks is None:
            return False
        if group is self._group():
            self._follow_attempt()
            return False
        self._join(self._checks, group)
        return True

    def _follow_attempt(self) -> None:
        attempt, self._attempt = self._attempt, None
        if attempt is None or self._monitor.reporter.checks > self._earlier_checks:
            return
        self._attempt_looks += 1
        with suppress(Error):  # The next check reports a store that has failed.
            if attempt.follow():
                self._steps.move_to(self._connect(attempt.store()))
            if attempt.number and self._attempt_looks == 1:
                wait_until(self._steps.have_all_offered, _FOLLOWING_SECONDS, self._size)
            if self._attempt_looks < _ATTEMPT_LOOKS:
                self._attempt = attempt

    def _end_step(self, end: StepEnd, is_new_group: bool) -> None:
        if (checks := self._checks) is None:
            return
        ended, self._step, self._has_stepped = self._step, end.steps, True
        if checks.is_checking() or ended.bit_count() == 1:
            self._repeat_machines()
        checks.end_step()
        if checks.absent != self._steps.absent:
            checks.absent, self._are_ranks_due = self._steps.absent, True
        if (resumed := self._resumed_step()) > self._step:
            self._resumed_at = (self._resumed_at or 0) + resumed - self._step
            self._steps.restart(resumed)
            self._monitor.note_load()
        if resumed > self._step or end.goes_back:
            self._monitor.core.rewind(self._step - 1 if resumed <= self._step else None)
            self._restart(self._steps.count())
            checks.begin_step(self._step)
            return
        self._replicas.note_update(self._step)
        checks.attach(checks.inspect(ended))
        checks.begin_step(self._step)
        if is_new_group and dist.get_world_size() > 1:
            self._core.collect(ended, ())  # No results can be there before the next step.
        else:
            self._collect(ended)
        self._is_action_due = True

    def _resumed_step(self) -> int:
        if self._resumption is None or (optimizer := self._steps.optimizer()) is None:
            return 0
        return self._resumption.after_step(optimizer, self._store)

    def _collect(self, step: int) -> None:
        if self._are_ranks_due:
            self._regroup(step)
        if self._resumed_at is not None:
            self._monitor.reporter.write("resumed", step=self._resumed_at)
            self._resumed_at = None
        self._monitor.after_step(Step(step))

    def _regroup(self, step: int) -> None:
        monitor, absent, self._are_ranks_due = self._monitor, self._source.absent, False
        if self._machines is None:
            monitor.regroup(_alone())
        else:
            lowest = min(present := set(range(self._size)).difference(absent))
            if self._rank == lowest or self._size <= _C.MOST_READERS:
                # With manual steps, a healthy rank may not have got this far.
                self._machines.read_all(() if self._is_manual else present)
            monitor.regroup(Ranks(self._machines, range(self._size), self._rank, lambda: lowest))
        self._begin_run()
        self._start.is_ready = True
        who = listed(absent) if absent else ""
        notice = Notice("ranks-not-covered", step, {"who": who}) if absent else None
        monitor.take(self._source.name, [NotCovered(who, notice, key="ranks")])

    def _begin_run(self) -> None:
        with suppress(OSError):  # The monitor warns, and tries again.
            self._monitor.open_log(None if self._rank and self._store is None else self._log)
        self._monitor.reporter.start_log()

    def _repeat_machines(self) -> None:
        """Makes up for a store that was too slow. Only a new run can give the log the hosts."""
        if (machines := self._machines) is None:
            return
        machines.post()
        if machines.recover(self._source.absent) and self._monitor.ranks.speaks():
            self._monitor.configure(self._monitor.settings)
            self._begin_run()

    def _join(self, checks: Checks, group: dist.ProcessGroup) -> None:
        """Publishes this rank's machine. The others read it after the next step's all-reduce."""
        rank, size = dist.get_rank(), dist.get_world_size()
        attempt = Attempt(_C.next_store(group, store_of(group), "byzccl/verify"), rank, size)
        self._attempt = attempt if size > 1 else None
        self._attempt_looks, self._earlier_checks = 0, self._monitor.reporter.checks
        self._group = weakref.ref(group)
        self._rank, self._size = rank, size
        if starts_again := self._steps.connect(timed(attempt.store()), rank, size):
            self._monitor.core.rewind(None)
            self._restart(self._steps.count())
        self._connect(attempt.store())
        if starts_again:
            checks.begin_step(self._step)
        self._replicas.connect(size)

    def _connect(self, store: dist.Store) -> _C.TimedStore:
        rank, size = self._rank, self._size
        self._store, self._are_ranks_due = timed(store), True
        self._core.connect(store, rank, size)
        self._monitor.connect(store, reads=rank == 0 and self._log is not None)
        compare_variables(store, rank, self._size)
        self._machines = Machines(self._store, rank, size, _own_machine())
        return self._store


def _size_of(path: Path | None) -> int:
    try:
        return 0 if path is None else path.stat().st_size
    except OSError:
        return 0


def _job_rank() -> int:
    if dist.is_initialized():
        return dist.get_rank()
    return int(rank) if (rank := os.environ.get("RANK", "")).isdecimal() else 0


def _own_machine() -> Machine:
    """A script need not make its GPU the current device, so the one with its tensors counts."""
    if not torch.cuda.is_initialized():
        return this_machine(torch.device("cpu"))
    devices = [with_index(torch.device("cuda"))]
    devices += (torch.device("cuda", index) for index in range(torch.cuda.device_count()))
    return this_machine(max(devices, key=torch.cuda.memory_allocated))


def _alone() -> Ranks:
    return Ranks([_own_machine()], [_job_rank()], 0)
