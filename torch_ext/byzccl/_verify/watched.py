# SPDX-License-Identifier: MIT
"""Verification under robustify, where a step is one reduction of the gradients."""

from __future__ import annotations

import os
import weakref
from collections import Counter
from collections.abc import Iterator, Sequence

import torch
from torch.distributed import PrefixStore, Store, TCPStore, is_initialized

from byzccl._health.findings import Finding, Notice
from byzccl._health.monitor import Monitor, Step
from byzccl._health.record import Ranks
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import check_callbacks
from byzccl._torch.tensors import is_capturing
from byzccl._verify.checks import Checks
from byzccl._watch.job import Job, Suspects


def _ends_with_a_rank(store: Store) -> bool:
    """Returns whether a rank may serve the store, rather than a file or torchrun's agent."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return isinstance(store, TCPStore) and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"


class WatchedChecks(Checks):
    """A step lasts from its first forward pass to that of the next step.

    The watch processes a step only after all ranks have begun its reduction. They have published
    the results of the step before by then, unless a GPU lags behind.
    """

    def __init__(self, job: Job) -> None:
        """It ends when the job's owner is destroyed. The monitor has the settings."""
        check_callbacks()
        super().__init__(job.monitor)
        self._job: Job = weakref.proxy(job)
        self._step: int | None = None
        self._ranks: Ranks | None = None
        self._resumptions = -1
        self._releases: Counter[int] = Counter()
        self._suspects: Suspects = set()
        self._had_group = is_initialized()
        weakref.finalize(job.owner(), self.finish, job.monitor)

    def _may_idle(self) -> bool:
        return self._job.voters.may_join()

    def _lost_ranks(self) -> Sequence[int]:
        return self._job.voters.lost_ranks()

    def verifies_next_step(self) -> bool:
        if not self._job.is_watched or self._job.is_replayed:
            return False
        self._follow_record()
        step = self._job.next_step()
        return self.is_checking() if step == self._step else self.core.is_due(step)

    def before_step(self, monitor: Monitor) -> Iterator[Finding]:
        job, step = self._job, self._job.next_step()
        if is_in_backward():
            return
        if not job.is_watched or job.is_replayed or is_capturing():
            self.end_step()
            if not job.is_watched and not is_capturing():
                self.core.end_step(True)  # No check follows, so it must not record messages.
            if not job.is_watched and torch.is_grad_enabled():
                yield Notice("watch-closed", step)
            return
        self._follow_record()
        if step != self._step:
            self.end_step()
            if torch.is_grad_enabled():
                if not job.voters.may_join():  # DDP's hook for Join heals once all ranks are there.
                    monitor.repair(step)
                reports, self._step = self.inspect(step), step
                self.begin_step(step)
                self.attach(reports)

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        job = self._job
        if job.is_replayed:
            yield Notice("graph-not-verified", step.number)
            return
        has_ended = job.has_ended or (self._had_group and not is_initialized())
        if has_ended and not monitor.ranks.speaks() and _ends_with_a_rank(job.voters.store):
            return  # Rank 0 may have exited, and torch prints a traceback for each failed request.
        self._follow_record()
        before, self._suspects = self._suspects, job.suspects()
        yield from super().after_step(monitor, step)
        if self._suspects - before:
            self.follow_suspect()

    def _follow_record(self) -> None:
        record, ranks = self._monitor.record, self._monitor.ranks
        if self._ranks is not ranks:
            self._ranks, store = ranks, PrefixStore("verify", self._job.voters.store)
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
