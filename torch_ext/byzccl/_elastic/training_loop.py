# SPDX-License-Identifier: MIT
"""The loop of Rendezvous.train: it counts each step once, and rejoins after a failure."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from byzccl import _C
from byzccl._base.ranks import listed
from byzccl._messages import failure, say
from byzccl._monitor.advice import Moment
from byzccl._monitor.findings import Notice
from byzccl._monitor.saved import Saved
from byzccl._torch.ddp import remove_autograd_hooks
from byzccl._torch.gloo import is_connection_error
from byzccl.ddp import Robust
from byzccl.errors import Error, InvalidArgument, TransportError

_MAX_FAILURES = 10
"""The limit on consecutive failures without a completed step. A failure that recurs in every group
must end the job."""


class Progress:
    """The number of completed steps, and a scheduler that is always at that step."""

    def __init__(self, optimizer: torch.optim.Optimizer, scheduler: LRScheduler | None) -> None:
        self.step = 0
        self._optimizer, self._scheduler = optimizer, scheduler
        self._initial = {} if scheduler is None else copy.deepcopy(scheduler.state_dict())
        if isinstance(scheduler, ReduceLROnPlateau) or self._initial.get("last_epoch", 0) != 0:
            raise InvalidArgument(
                "train() advances the scheduler to the job's step, so it needs one that depends "
                "only on the step and has not been stepped or loaded from a checkpoint. "
                "Step any other scheduler yourself, and pass it as `state`"
            )

    def complete(self, step: int) -> None:
        """Counts `step`, unless it has been counted."""
        if self.step == step:
            self._advance(1)

    def move_to(self, step: int) -> None:
        if self._scheduler is not None and step != self.step:
            if step < self.step:
                self._scheduler.load_state_dict(copy.deepcopy(self._initial))
                self.step = 0
            # Many schedulers compute a rate from the previous one, which join() has overwritten.
            rates = self._scheduler.get_last_lr()
            for group, rate in zip(self._optimizer.param_groups, rates, strict=True):
                if isinstance(group["lr"], torch.Tensor):
                    group["lr"].fill_(rate)
                else:
                    group["lr"] = rate
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler.step\(\)`")
                self._advance(step - self.step)
        self.step = step

    def _advance(self, steps: int) -> None:
        self.step += steps
        if self._scheduler is not None:
            for _ in range(steps):
                self._scheduler.step()


class _GroupFailed(Exception):
    """Wraps the communication failure `error`. `suspects` are ranks of the group.

    `blame` is the error of a communicator with integrity checks, if it blames this process.
    """

    def __init__(
        self, error: RuntimeError, suspects: Sequence[int], blame: TransportError | None = None
    ) -> None:
        self.error, self.suspects, self.blame = error, suspects, blame


def _blame_in(robust: Robust | None) -> TransportError | None:
    if robust is None or not robust.communicator._options._is_checked:
        return None
    error = robust.error or robust.communicator.failure  # The latter covers the buffers.
    if isinstance(error, TransportError) and robust.communicator.rank in error.suspects:
        return error
    return None


def _of_survivors(saved: Saved, has_survived: bool) -> Saved:
    """Takes the survivors' step. A restarted process may have loaded one from before a verdict."""
    unknown, (step, time, updates) = 2**62, saved.clean or Moment(-1)
    own = [step, -1 if time is None else int(1000 * time), -1 if updates is None else updates]
    own += (count for _, count in saved.counters)
    since = unknown if saved.wrong_collective_step is None else saved.wrong_collective_step
    least = torch.tensor([since, *(own if has_survived else [unknown] * len(own))])
    dist.all_reduce(least, dist.ReduceOp.MIN)
    if least[1] == unknown:
        return saved
    wrong, first, ms, updates = (None if x in (-1, unknown) else x for x in least[:4].tolist())
    clean = None if first is None else Moment(first, ms and ms / 1000, updates)
    counters = zip(dict(saved.counters), least[4:].tolist(), strict=True)
    return Saved(clean, saved.faulty, wrong, tuple(counters))


class _Members(Protocol):
    """The processes of a job, as Rendezvous knows them."""

    rank: int
    size: int

    @property
    def ranks(self) -> tuple[int, ...]: ...
    def _returned(self) -> list[int]: ...


@dataclass
class Loop:
    """Trains in one group after another.

    A failure ends the whole group: every rank closes its connections, which makes all ranks that
    wait for it fail too. With `survive=True` some ranks could instead be reconnecting while others
    wait for them in a collective of the program, until the timeout.
    """

    rendezvous: _Members
    optimizer: torch.optim.Optimizer
    progress: Progress
    take_step: Callable[[DistributedDataParallel, torch.optim.Optimizer, int], object]
    on_join: Callable[[Robust, int], object] | None
    wrap: Callable[[], tuple[DistributedDataParallel, Robust]]
    after_step: Callable[[int], None] = lambda _: None
    """Gets the number of completed steps. It may communicate."""
    _health: Saved | None = None
    _ended_log: _C.RunLog | None = None
    """The run log of the last group, if this process has written its end."""

    def run(self, join: Callable[[int, Sequence[int]], int], step: int, steps: int) -> None:
        """`join(step, expected)` forms a group, and returns its step."""
        failures, was_blamed = 0, False
        began = join(step, ())
        while True:
            self.progress.move_to(began)
            ranks = self.rendezvous.ranks
            try:
                returned = self._train_in_group(steps)
                if not returned:
                    return
                failures, was_blamed, expected = 0, False, [*ranks, *returned]
            except _GroupFailed as failed:
                failures = failures + 1 if self.progress.step == began else 0
                if failures == _MAX_FAILURES:
                    raise failed.error from None
                # A process that alters its messages would make every further group fail too.
                if failed.blame is not None and was_blamed and self.progress.step == began:
                    raise TransportError(
                        "this process leaves the job, because two groups in a row have blamed it: "
                        f"{failed.blame}",
                        failed.blame.suspects,
                    ) from None
                was_blamed = failed.blame is not None
                say("rejoining", at=self.progress.step, error=failed.error)
                lost = {ranks[suspect] for suspect in failed.suspects}
                expected = [rank for rank in ranks if rank not in lost] if lost else []
            try:
                began = join(self.progress.step, expected)
            except Exception as error:
                if isinstance(error, TransportError) and self.progress.step >= steps:
                    return  # the others passed the last barrier, and have ended
                if self._ended_log is not None:  # No monitor is open between two groups.
                    self._ended_log.amend(failure(error), self.rendezvous.rank)
                raise

    def _train_in_group(self, steps: int) -> list[int]:
        """Returns the processes that want to join, or none after the last step."""
        ddp = robust = None
        try:
            ddp, robust = self.wrap()
            if self.on_join is not None:
                self.on_join(robust, self.progress.step)
            saved = None
            if self.progress.step:  # on_join may have loaded a state.
                own = self._health or Saved.read(robust._job.monitor.core.saved())
                saved = _of_survivors(own, has_survived=self._health is not None)
            robust._continue_at(self.progress.step, saved)
            if absent := sorted({*range(self.rendezvous.size)} - {*self.rendezvous.ranks}):
                step, values = self.progress.step, {"who": listed(absent)}
                robust._job.monitor.reporter.tell(
                    Notice("group-incomplete", step, values, job_ranks=absent)
                )
            while self.progress.step < steps:
                self._take_step(ddp, self.progress.step)
                self.after_step(self.progress.step)
                if returned := self.rendezvous._returned():
                    robust.watch.close()
                    return returned
            dist.barrier()  # a rank whose last step has failed still needs the others
            return []
        except RuntimeError as error:
            # backward() raises a TransportError as a plain RuntimeError.
            cause = error if robust is None or isinstance(error, TransportError) else robust.error
            if not isinstance(cause, TransportError) and not is_connection_error(error):
                raise
            blame = _blame_in(robust)
            if robust is not None:
                robust.communicator.abort("it has left the group after a failure")
                with suppress(Error):  # Its run must end before the next group begins one.
                    robust.watch.close()
            # The suspects of another TransportError may be ranks of another group.
            named = (
                cause.suspects if isinstance(cause, TransportError) and cause is not error else ()
            )
            raise _GroupFailed(error, named, blame) from error
        finally:
            if robust is not None:
                self._health = Saved.read(robust._job.monitor.core.saved())
                log = robust._job.monitor.reporter.log
                self._ended_log = log if log.has_ended else None
            if ddp is not None:  # the program may still refer to it
                remove_autograd_hooks(ddp)

    def _take_step(self, ddp: DistributedDataParallel, step: int) -> None:
        with self.optimizer.register_step_post_hook(lambda *_: self.progress.complete(step)):
            self.take_step(ddp, self.optimizer, step)
        self.progress.complete(step)  # a GradScaler may have skipped the optimizer's step
