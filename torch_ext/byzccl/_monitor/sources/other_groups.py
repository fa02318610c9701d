# SPDX-License-Identifier: MIT
"""The source that tells a robustified model what the job's other groups of ranks have found.

Each stage of a pipeline checks itself, and its lowest rank posts the result in the job's store.
That rank also reads the others' posts, and passes them on through its group's store, where all
ranks take them one step later. So a group acts alike, and no rank waits for another group.
"""

from __future__ import annotations

import json
import os
import weakref
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist
from torch.optim import Optimizer

from byzccl import _C
from byzccl._base.machine import Machine
from byzccl._base.ranks import listed
from byzccl._base.verdict import NO_RANK, Diagnosis, Standing
from byzccl._collectives.store_meeting import timed
from byzccl._monitor.advice import Moment
from byzccl._monitor.findings import (
    CleanUntil,
    Damaged,
    DiagnosedElsewhere,
    Failed,
    Finding,
    NotCovered,
    Notice,
    Passed,
    Withdrawn,
    WrongCollective,
)
from byzccl._monitor.job import Job
from byzccl._monitor.monitor import DEVICES, Monitor, Source, Step
from byzccl._monitor.operators.group_posts import GroupPosts
from byzccl._monitor.operators.shared_messages import Shared, SharedMessages
from byzccl._monitor.optimizers import Listener, listen
from byzccl._monitor.sources.checks import Checks
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.c10d import store_of
from byzccl.errors import Error

_PERIOD = 4
"""The posts are read once in so many steps, and after each check."""
_SILENT_PERIODS, _LATE_STEPS = 2, 16
"""A healthy group is no longer awaited after so many of its periods and steps without a check."""
_KEPT_READINGS = 8
_LAG = 3
"""Once a rank has begun so many steps from one on, its monitor has that one, also on a GPU."""


class _Post(NamedTuple):
    run: str
    first: int
    """The group's first rank."""
    every: int
    checks: int
    clean: Sequence[Any] | None
    failing: list[str]
    """The names of the sources whose last finding was a failure."""
    verdicts: Sequence[Sequence[Any]]
    """Each has a step, a job rank, a rank, a Machine and a Diagnosis."""
    collective: Sequence[Any] | None
    """The `step`, `operator`, `reason`, `is_contained` and `stops` of a WrongCollective."""
    stops_after: int | None
    not_covered: Sequence[str]
    messages: Shared
    damaged: list[str]
    """The names of the sources that have found damage for which only a checkpoint can help."""
    has_proof: bool
    """Whether no healthy program could have caused what is `failing`."""


class _Reading(NamedTuple):
    posts: Sequence[Sequence[Any]]
    messages: Sequence[Sequence[Any]]
    """The result of SharedMessages.compare()."""
    clean: Sequence[Any] | None
    """This group's last clean step at that time. Later messages have not been compared."""


class OtherGroups(Source, Listener):
    """The k-th such model of a process belongs with the k-th of the others."""

    name = "other groups"

    def __init__(self, job: Job, global_ranks: Sequence[int], checks: Checks) -> None:
        world = dist.group.WORLD
        assert world is not None
        self._job: Job = weakref.proxy(job)
        self._owner = job.owner
        self._ranks, self._size = sorted(global_ranks), world.size()
        self._posts = timed(_C.next_store(world, store_of(world), "byzccl/groups"))
        self._groups = GroupPosts(self._posts, self._ranks, self._size)
        self._readings = timed(dist.PrefixStore("groups", job.voters.store))
        every = job.monitor.settings.verify_every
        self._messages = SharedMessages(self._posts, self._ranks[0], every)
        if not job.monitor.settings.verifies_by_default:  # No group has proof of a wrong call.
            checks.messages = self._messages
        self._run = ""
        self._due: str | None = None
        """The key of the reading that all ranks take in the next step."""
        self._written = deque[_C.StoreGather]()
        self._step, self._checks, self._has_checked = 0, 0, False
        self._progress: dict[int, tuple[int, int]] = {}
        """By each known group's first rank: its checks, and the step at which they last grew."""
        self._taken: set[tuple[Any, ...]] = set()
        self._of_others: Standing | None = None
        """The verdict "collective", if it has come from another group."""
        self._stops_after: int | None = None
        self._is_failing = self._has_claimed = self._sees_updates = self._is_in_update = False
        self._absent: tuple[list[int] | None, str] = None, ""
        """The groups of the last reading, and the ranks outside of them and of this one."""
        if job.monitor.settings.stops:
            listen(self, job.owner())
        if job.monitor.ranks.speaks():
            with suppress(Error):
                self._readings.put("run", os.urandom(8).hex())
                self._groups.ignore_present()

    def before_step(self, monitor: Monitor) -> Sequence[Finding]:
        if (
            not self._has_claimed
            and self._ranks[0] == 0
            and monitor.reporter.log.path
            and monitor.reporter.log.is_open
        ):
            self.own_log(monitor.reporter.log.path)
        return ()

    def own_log(self, path: Path) -> Path:
        """Rank 0's group claims a file before its first step, and the others do so after it."""
        self._has_claimed, first = True, str(self._ranks[0])
        with suppress(Error, OSError):
            if self._posts.put_first(f"log/{path.stat().st_ino}/{path}", first) != first:
                return path.with_suffix(f".rank{first}{path.suffix}") if path.is_file() else path
        return path

    def delays_stop(self) -> bool:
        """A group that stopped at once would leave the others waiting for its messages."""
        job = self._job
        if not self._progress or job.is_replayed:
            return False
        if self._sees_updates and not self._is_in_update and not job.voters.may_join():
            return True
        return self._stops_after is None or job.next_step() < self._stops_after + _LAG

    def before_call(self, optimizer: Optimizer) -> None:
        """Stops the job here, because a stage waits for its input before its forward pass."""
        if self._owner() is None or is_in_backward() or optimizer not in self._job.optimizers:
            return
        job, self._sees_updates = self._job, True
        if self._progress and job.is_watched and not (job.is_replayed or job.voters.may_join()):
            self._is_in_update = True
            try:
                job.monitor.act()
            finally:
                self._is_in_update = False

    def resume(self) -> None:
        self._due = self._stops_after = None
        self._messages.restart()

    def metrics(self) -> dict[str, float]:
        return {"wrong_collectives": len(self._messages.wrong_steps)}

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        if self._job.has_ended or self._job.is_replayed or not dist.is_initialized():
            return
        self._step, due, self._due = step.number, self._due, None
        with suppress(Error):  # The group's own checks report a store that has failed.
            self._run = self._run or (self._readings.get("run") or b"").decode()
            reading = None if due is None else json.loads(self._reading(due).publish("null"))
            if reading is not None:
                yield from self._judge(monitor, _Reading(*reading))
        if not monitor.record.stops(monitor.settings.on_fault):
            self._stops_after = None
        elif self._stops_after is None:  # By then, the others have taken a reading with this post.
            self._stops_after = (step.number // _PERIOD + 1) * _PERIOD + 1
        # Groups seldom begin late, so the search for them becomes rare.
        searches = self._has_checked and self._checks.bit_count() == 1
        if searches or (self._progress and (self._has_checked or step.number % _PERIOD == 0)):
            self._due = f"{self._run}/{monitor.record.resumptions}/{step.number}"
        checks = monitor.reporter.checks
        self._has_checked, self._checks = checks != self._checks, checks
        if monitor.ranks.speaks() and self._checks:
            with suppress(Error):
                self._post(monitor)
                if self._due is not None:
                    self._pass_on(self._due, searches)

    def _reading(self, key: str) -> _C.StoreGather:
        return _C.StoreGather(self._readings, key, 0, 1)

    def _pass_on(self, key: str, searches: bool) -> None:
        texts = self._groups.search() if searches else self._groups.read(self._progress)
        posts = [_Post(*json.loads(text)) for text in texts.values()]
        compared = self._messages.compare([post.messages for post in posts])
        clean = self._messages.compared_until(self._job.monitor.record.own_clean)
        self._written.append(self._reading(key))
        self._written[-1].publish(json.dumps(_Reading(posts, compared, clean)))
        if len(self._written) > _KEPT_READINGS:
            self._written.popleft().remove_result()

    def _post(self, monitor: Monitor) -> None:
        record, collective = monitor.record, None
        remark = _C.rarity(record.rare_fault(monitor.settings.verify_every))
        verdicts = [
            (x.step, x.job_rank, x.rank, (x.host, x.gpu),
             Diagnosis(x.outcome, x.reason + remark, x.parameter, operator=x.operator))
            for x in record.verdicts()
            if x.job_rank in monitor.ranks.job_ranks
        ]  # fmt: skip
        if (wrong := record.standing.get(NO_RANK)) and wrong != self._of_others:
            x, is_contained = wrong.verdict, record.wrong_since is None
            collective = x.step, x.operator, x.reason + remark, is_contained, wrong.stops
        damaged = [name for name, x in record.damage.items() if x.is_damage and name != self.name]
        damaged += [DEVICES] * any(x.is_damage for k, x in record.standing.items() if k != NO_RANK)
        has_proof = any(name != self.name for name in record.failing(only_with_proof=True))
        text = json.dumps(_Post(
            self._run, self._ranks[0], monitor.settings.verify_every, self._checks,
            record.own_clean, [name for name in record.failing() if name != self.name], verdicts,
            collective, self._stops_after, record.not_covered(self.name),
            list(self._messages.shared), damaged, has_proof,
        ))  # fmt: skip
        self._groups.post(text)

    def _is_awaited(self, post: _Post) -> bool:
        checks, since = self._progress.get(post.first, (0, 0))
        since = min(since, self._step) if checks == post.checks else self._step
        self._progress[post.first] = post.checks, since
        is_silent = self._step - since > _SILENT_PERIODS * post.every + _LATE_STEPS
        return bool(not is_silent or post.failing or post.verdicts or post.collective)

    def _judge(self, monitor: Monitor, reading: _Reading) -> Iterator[Finding]:
        step, posts = self._step, list(filter(self._is_awaited, map(_Post._make, reading.posts)))
        ranks_of = self._groups.ranks_of(groups := [post.first for post in posts])
        if self._absent[0] != groups:
            absent = set(range(self._size)).difference(self._ranks, *ranks_of.values())
            self._absent = groups, listed(absent) if absent else ""
        yield NotCovered(self._absent[1], key="ranks")
        if posts:
            yield NotCovered("replicas between the groups of different models")
        yield from (NotCovered(what) for post in posts for what in post.not_covered)
        yield from self._messages.judge(reading.messages)
        limits = [post.clean for post in posts]
        limits += [reading.clean] * bool(posts and self._messages.shared)
        yield CleanUntil([None if each is None else Moment(*each) for each in limits])
        for post in posts:
            yield from self._take_verdicts(post, ranks_of[post.first])
            if post.collective is not None:
                yield from self._take_collective(monitor, ranks_of[post.first], *post.collective)
            if post.stops_after is not None and post.stops_after >= step:
                latest = self._stops_after or step + 2 * _PERIOD
                self._stops_after = min(post.stops_after, latest)
        causes = [(post, name) for post in posts for name in post.failing if name != DEVICES]
        # Any other policy acts on the verdict itself, or does not stop the job.
        skipped = "" if monitor.settings.on_fault == "raise_if_damaged" else DEVICES
        damaged = [(post, name) for post in posts for name in post.damaged if name != skipped]
        is_proof = bool(damaged) or any(post.has_proof for post in posts)
        for post, name in (damaged or causes * (not self._is_failing))[:1]:
            values = {"who": listed(ranks_of[post.first]), "source": name}
            notice = Notice("other-group-failed", step, values)
            yield Damaged(step, notice) if damaged else Failed(step, notice, is_proof=is_proof)
        self._is_failing = bool(causes)
        has_failed = damaged or any(post.failing for post in posts)
        yield Failed(step, is_proof=is_proof) if has_failed else Passed(step)

    def _is_new(self, *key: object) -> bool:
        """A verdict that this group has released must not come back with a late reading."""
        is_new = key not in self._taken
        self._taken.add(key)
        return is_new

    def _take_verdicts(self, post: _Post, ranks: frozenset[int]) -> Iterator[Finding]:
        for step, job_rank, rank, machine, diagnosis in post.verdicts:
            if self._is_new(step, job_rank, diagnosis[0]):
                found = Diagnosis(*diagnosis)
                yield DiagnosedElsewhere(step, job_rank, rank, Machine(*machine), found)
        taken = {key[1] for key in self._taken} & ranks
        for job_rank in taken - {job_rank for _, job_rank, *_ in post.verdicts}:
            yield Withdrawn(self._step, job_rank)

    def _take_collective(
        self, monitor: Monitor, ranks: frozenset[int], step: int, operator: str, reason: str,
        is_contained: bool, stops: bool,
    ) -> Iterator[Finding]:  # fmt: skip
        if (is_contained and not stops) or not self._is_new(step, NO_RANK, min(ranks), stops):
            return
        code = "wrong-collective-again" if stops else "wrong-collective"
        values = {"reason": reason, "who": listed(ranks)}
        notice = Notice("other-group-link" if is_contained else code, step, values)
        before = monitor.record.standing.get(NO_RANK)
        yield WrongCollective(step, operator, reason, notice, (), is_contained, stops)
        if (after := monitor.record.standing.get(NO_RANK)) != before:
            self._of_others = after
