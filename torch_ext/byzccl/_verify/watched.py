# SPDX-License-Identifier: MIT
"""Verification under robustify, where a step is one reduction of the gradients."""

from __future__ import annotations

import os
import weakref
from collections import Counter

import torch
from torch.distributed import PrefixStore, Store, TCPStore, is_initialized

from byzccl import _C
from byzccl._health.record import Ranks
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import check_callbacks
from byzccl._training import coverage
from byzccl._training.job import Job, Suspects
from byzccl._verify.checks import Checks, is_capturing


def _ends_with_a_rank(store: Store) -> bool:
    """Returns whether a rank may serve the store, rather than a file or torchrun's agent."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return isinstance(store, TCPStore) and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"


class WatchedChecks:
    """A step lasts from its first forward pass to that of the next step.

    The watch processes a step only after all ranks have begun its reduction. They have published
    the results of the step before by then, unless a GPU lags behind.
    """

    def __init__(self, owner: object, job: Job) -> None:
        """It ends when `owner` is destroyed. The job's record of health has the settings."""
        check_callbacks()
        self._health = health = job.health
        settings = health.settings
        self.checks = Checks(settings.verify_every, _C.MAX_VERIFIED_BYTES, settings.save_operands)
        self.checks.after_optimizer = coverage.note_optimizer
        self.checks.unseen.may_idle = job.voters.may_join
        self.checks.unseen.model = lambda: health.model()
        self._step: int | None = None
        self._ranks: Ranks | None = None
        self._resumptions = -1
        self._releases: Counter[int] = Counter()
        self._suspects: Suspects = set()
        self._had_group = is_initialized()
        job.before_step.append(self._before_step)
        job.after_step.append(self._after_step)
        weakref.finalize(owner, self.checks.finish, health)

    def verifies_next_step(self, job: Job) -> bool:
        if not job.is_watched or job.is_replayed:
            return False
        self._follow_record(job)
        step = job.next_step()
        return self.checks.is_checking() if step == self._step else self.checks.core.is_due(step)

    def _before_step(self, job: Job) -> None:
        step = job.next_step()
        if is_in_backward():
            return
        if not job.is_watched or job.is_replayed or is_capturing():
            self.checks.end_step()
            if not job.is_watched and torch.is_grad_enabled():
                self._health.ended(step, "no more steps are verified, because the watch is closed")
            return
        self._follow_record(job)
        if step != self._step:
            self.checks.end_step()
            if torch.is_grad_enabled():
                report = self._heal_and_report(job, step)
                self._step = step
                self.checks.begin_step(step)
                self.checks.attach("replicas", report)

    def _heal_and_report(self, job: Job, step: int) -> str:
        health = self._health
        if health.replicas is None or len(health.ranks.machines) == 1:
            return ""
        if not job.voters.may_join():  # DDP's hook for Join heals once all ranks are there.
            health.replicas.heal(health, step)
        return self.checks.replica_report(health.replicas, step, health.settings)

    def _after_step(self, job: Job, step: int, suspects: Suspects) -> None:
        if job.is_replayed:
            self._health.ended(
                step,
                "no more steps are verified, because a CUDA graph replays them. Use "
                "byzccl.verify() instead of verify_every, and run a step without the graph "
                "whenever its verifies_next_step is true",
            )
            return
        has_ended = job.has_ended or (self._had_group and not is_initialized())
        if has_ended and not self._health.ranks.speaks() and _ends_with_a_rank(job.voters.store):
            return  # Rank 0 may have exited, and torch prints a traceback for each failed request.
        self._follow_record(job)
        self.checks.collect(step, self._health, job.voters.lost_ranks())
        if suspects - self._suspects:
            self.checks.core.follow_suspect()
        self._suspects = suspects

    def _follow_record(self, job: Job) -> None:
        health, core = self._health, self.checks.core
        if self._ranks is not health.ranks:
            self._ranks = ranks = health.ranks
            store = PrefixStore("verify", job.voters.store)
            size = len(ranks.machines)
            core.connect(store, ranks.own, size, list(ranks.job_ranks))
        if self._resumptions != health.resumptions:
            self._resumptions, self._step = health.resumptions, None
            self.checks.restart()
        if released := health.releases - self._releases:
            self._releases = health.releases.copy()
            for rank, job_rank in enumerate(health.ranks.job_ranks):
                if job_rank in released:
                    core.release(rank)
