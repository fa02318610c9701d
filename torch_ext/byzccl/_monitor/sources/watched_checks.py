# SPDX-License-Identifier: MIT
"""Verification under robustify, where a step is one reduction of the gradients."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import nullcontext

import torch
from torch.distributed import PrefixStore, get_process_group_ranks, is_initialized
from torch.optim import Optimizer

from byzccl import _C
from byzccl._base.interrupts import tolerating_errors
from byzccl._base.ranks import Ranks
from byzccl._collectives.store_meeting import served_by_rank
from byzccl._monitor.findings import Finding, Missed, Notice, StepBegins
from byzccl._monitor.job import Job, Suspects
from byzccl._monitor.monitor import Monitor, Step
from byzccl._monitor.optimizers import parameters_of
from byzccl._monitor.sources.checks import Checks
from byzccl._torch.autograd import current_task, is_in_backward
from byzccl._torch.c10d import resolve_group
from byzccl._torch.compiler import check_callbacks
from byzccl._torch.optim import has_shards, is_zero_redundancy
from byzccl._torch.tensors import is_capturing

_LATE_STEPS = 16
"""The verifier awaits the results of a check for so many steps."""
_UNBEGUN_PASSES = 3
"""A check counts as missed after at least so many backward passes in which no step could begin."""


class WatchedChecks(Checks):
    """A step lasts from its first forward pass to that of the next step.

    The watch processes a step only after all ranks have begun its reduction. They have published
    the results of the step before by then, unless a GPU lags behind.

    A loss that caches gradients runs the model without a graph, and again in the backward pass,
    where no step can begin. The pass without a graph then begins the step, which covers all
    reductions until the next such pass.
    """

    def __init__(self, job: Job) -> None:
        """It ends when the job's owner is destroyed. The monitor has the settings."""
        super().__init__(job.monitor)
        with self.containing_errors() if self._is_default else nullcontext():
            check_callbacks()
        self._job: Job = weakref.proxy(job)
        self._step: int | None = None
        self._ranks: Ranks | None = None
        self._resumptions = -1
        self._releases: Counter[int] = Counter()
        self._suspects: Suspects = set()
        self._unbegun: set[int] = set()
        """The steps that were first seen in a backward pass, until the monitor gets them."""
        self._inner_step: int | None = None
        """The last step whose model has recorded a graph only in a backward pass."""
        self._outer_step: int | None = None
        """The last step whose model has recorded a graph outside of one."""
        self._had_graph = False
        """Whether the last forward pass outside of a backward pass has recorded a graph."""
        self._inner_passes: set[int] = set()
        """The backward passes with such steps since a step has last begun."""
        self._replaced: Notice | None = None
        self._had_group = is_initialized()
        weakref.finalize(job.owner(), job.monitor.finish)

    def _may_idle(self) -> bool:
        return self._job.voters.may_join()

    def _lost_ranks(self) -> Sequence[int]:
        return self._job.voters.lost_ranks()

    def _can_exclude(self) -> bool:
        job, monitor = self._job, self._monitor
        if (owner := job.owner()) is None:
            return True
        is_sharded = monitor.model is not None and monitor.model.has_shards
        is_sharded |= any(is_zero_redundancy(x) or has_shards(x) for x in monitor.optimizers.all())
        n, excluded = len(job.voters.machines), job.exclusions.rows
        has_room = _C.can_exclude(owner.rule, n, excluded, n, job.voters.subgroups)
        return has_room and monitor.settings.trusts_ranks and not is_sharded

    def verifies_next_step(self) -> bool:
        if not self._job.is_watched or self._job.is_replayed:
            return False
        self._follow_record()
        step = self._job.next_step()
        return self.is_checking() if step == self._step else self.core.is_due(step)

    def before_step(self, monitor: Monitor) -> Iterator[Finding]:
        job, step = self._job, self._job.next_step()
        if is_in_backward():
            is_inner = not self._had_graph and step != self._outer_step
            if is_inner and job.is_watched and not job.voters.may_join():
                self._inner_step = step
                if step != self._step:
                    self._unbegun.add(step)
                    self._inner_passes.add(current_task())
            return
        if not job.is_watched or job.is_replayed or is_capturing():
            self.end_step()
            if not job.is_watched and not is_capturing():
                self.core.end_step(True)  # No check follows, so it must not record messages.
            # A final evaluation may record a graph too, but it reduces no gradients.
            trains_on = self._step is None or step > self._step + 1
            if not job.is_watched and torch.is_grad_enabled() and trains_on and not self.has_ended:
                yield Notice("watch-closed", step)
            return
        self._follow_record()
        self._had_graph = torch.is_grad_enabled()
        if self._had_graph:
            self._outer_step, self._inner_step = step, None
        if step != self._step:
            self.end_step()
            if self._had_graph or self._is_cached_pass(step):
                yield from self._begin(step)

    def _is_cached_pass(self, step: int) -> bool:
        """An evaluation must begin no step, because one rank may swap in other weights for it."""
        root = self._monitor.root()
        return self._inner_step == step - 1 and root is not None and root.training

    def _begin(self, step: int) -> Iterator[Finding]:
        if self._inner_step is not None and self._is_check and torch.cuda.is_initialized():
            torch.cuda.current_stream().synchronize()  # The next chance may be many steps later.
        self._unbegun.discard(step)
        self._inner_passes.clear()
        if not self._job.voters.may_join():  # DDP's hook for Join heals once all ranks are there.
            yield StepBegins(step)
        reports, self._step = self.inspect(step), step
        self.begin_step(step)
        self.attach(reports)

    def before_update(self, optimizer: Optimizer) -> None:
        if self.is_checking():
            with tolerating_errors():
                self._find_replaced_gradients(optimizer)
        super().before_update(optimizer)

    def _find_replaced_gradients(self, optimizer: Optimizer) -> None:
        """A sum within one voter, as for tensor parallelism, undoes no decision of the rule."""
        monitor = self._monitor
        stepped = {id(x): x.grad for x in parameters_of(optimizer) if x.grad is not None}
        if not _C.groups_that_summed([*stepped.values()]):  # It spares a walk of the model.
            return
        if monitor.model is None or (model := monitor.model()).ddp is None:
            return
        guarded = [stepped[key] for key in map(id, model.parameters.values()) if key in stepped]
        for name in _C.groups_that_summed(guarded):
            rows = map(monitor.ranks.row_of, get_process_group_ranks(resolve_group(name)))
            if len(set(rows) - {None}) > 1:
                values = {"optimizer": type(optimizer).__name__, "by": "an all-reduce of torch"}
                self._replaced = Notice("gradients-replaced", self._step, values)

    def _why_no_step(self, step: int) -> str | None:
        is_long = self._step is None or self._step < step - _LATE_STEPS
        return "no forward pass of the model has recorded a graph" if is_long else None

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        job, replaced, self._replaced = self._job, self._replaced, None
        if replaced is not None:
            yield replaced
        if self.has_ended:
            return
        if job.is_replayed:
            yield Notice("graph-not-verified", step.number)
            return
        has_ended = job.has_ended or (self._had_group and not is_initialized())
        if (
            has_ended
            and not monitor.ranks.speaks()
            and served_by_rank(job.voters.store) is not None
        ):
            return  # Rank 0 may have exited, and torch prints a traceback for each failed request.
        self._follow_record()
        if step.number in self._unbegun:
            self._unbegun.remove(step.number)
            if len(self._inner_passes) >= max(_UNBEGUN_PASSES, self._every):
                self._inner_passes.clear()
                reason = "the model has been called for training only inside of backward passes"
                if self._is_default:
                    self.core.give_up(reason)
                    self._end()
                    yield _C.ended_checks(step.number, reason)
                else:
                    yield Missed(step.number, reason, "no step")
            return
        before, self._suspects = self._suspects, job.suspects()
        yield from super().after_step(monitor, step)
        if self._suspects - before:
            self.follow_suspect()

    def post_before(self, step: int) -> int:
        self._follow_record()
        return super().post_before(step)

    def _follow_record(self) -> None:
        record, ranks = self._monitor.record, self._monitor.ranks
        if self._ranks is not ranks:
            self._ranks, store = ranks, PrefixStore("verify", self._job.voters.store)
            self.has_ended = False  # The ranks of a new group decide that again.
            self.core.connect(store, ranks.own, len(ranks.machines), list(ranks.job_ranks))
        if self._resumptions != record.resumptions:
            self._resumptions, self._step = record.resumptions, None
            self.restart()
        if released := record.releases - self._releases:
            self._releases = record.releases.copy()
            self._send()  # A release ends this rank's current check.
            for rank, job_rank in enumerate(ranks.job_ranks):
                if job_rank in released:
                    self.core.release(rank)
