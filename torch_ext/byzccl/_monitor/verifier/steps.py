# SPDX-License-Identifier: MIT
"""Counts a job's steps from the updates of its optimizers, so that all ranks get the same number.

One series of updates counts the steps. A rank offers a series through the store, and counts it once
all ranks have made an offer, so no rank waits. docs/reference/verification.md has the outcome.
"""

from __future__ import annotations

import json
import weakref
import zlib
from collections import Counter
from collections.abc import Hashable
from contextlib import suppress
from typing import NamedTuple

import torch
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from byzccl import _C
from byzccl._collectives.store_meeting import CountedPosts
from byzccl._messages import say
from byzccl._monitor.optimizers import parameters_of
from byzccl._torch.progress import count_communication, count_nodes
from byzccl.errors import Error

_PATIENCE = 16
"""Another series is offered after this many updates without one of the series that counts. At
the start, the ranks that have offered nothing by then are absent."""
_MOST_REPEATS = 8
"""This many calls without a forward pass show that the passes are unseen, as in a CUDA graph."""
_MOST_DESCRIBED = 8
"""The series that a rank describes in the store. A job may have one for each parameter."""


class StepEnd(NamedTuple):
    steps: int
    """The job's steps so far."""
    goes_back: bool = False
    """Whether some rank has counted updates that have proved not to be the job's steps."""


def _shape_of(parameter: torch.Tensor) -> tuple[int, ...]:
    """A lazy module that has not run yet has no shapes."""
    return () if is_lazy(parameter) else tuple(parameter.shape)


def _identity_of(parameters: list[torch.Tensor]) -> Hashable:
    """A reference would keep a model alive, and a weak one makes torch.utils.swap_tensors fail."""
    return len(parameters), *((id(x), _shape_of(x)) for x in parameters[:1] + parameters[-1:])


def _without_post(posts: list[str | None]) -> list[int]:
    return [rank for rank, text in enumerate(posts) if text is None]


def _two_highest(posts: list[str | None]) -> list[int]:
    return sorted({int(text) for text in posts if text and text.isdecimal()})[-2:]


class _Series:
    """The updates of one set of parameters. ZeRO gives one optimizer several sets in turn."""

    def __init__(self, optimizer: Optimizer, identity: Hashable, sees_passes: bool) -> None:
        self.optimizer, self.identity = weakref.ref(optimizer), identity
        self.updates = 1
        """Once this series counts, these are the job's steps."""
        self.is_shared = self.was_shared = False
        """Whether a collective began between its last two updates, and between any two."""
        self.description = ""
        self._nodes, self._collectives = count_nodes(), count_communication()
        self._sees_passes, self._repeats = sees_passes, Counter[tuple[bool, ...]]()
        self._has_gradients = any(each.grad is not None for each in parameters_of(optimizer))

    def advance(self, parameters: list[torch.Tensor], has_pass: bool) -> bool:
        """Returns whether a call of step() is a new update, and not a part of the last one."""
        if has_pass or not self._sees_passes or self._nodes != count_nodes():
            self.updates += 1
        else:
            gradients = tuple(each.grad is not None for each in parameters)
            self._repeats[gradients] += any(gradients) or not self._has_gradients
            if self._repeats[gradients] < _MOST_REPEATS:
                return False
            self.updates, self._sees_passes = self.updates + _MOST_REPEATS, False
        self._repeats.clear()
        before, self._nodes, self._collectives = (
            self._collectives,
            count_nodes(),
            count_communication(),
        )
        self.is_shared = self._collectives != before
        self.was_shared |= self.is_shared
        return True


class Steps:
    """One rank's count. Use it in the thread that trains."""

    def __init__(self) -> None:
        self._first_nodes = count_nodes()
        self.absent: tuple[int, ...] = ()
        """The ranks without which the others have begun to count."""
        self._store: _C.TimedStore | None = None
        self._rank, self._size = 0, 1
        self._start, self._patience, self._joins = 0, _PATIENCE, 0
        self._counting: list[_Series] = []
        """The last one counts. The others did before, and do again if they continue."""
        self._others: dict[Hashable, _Series] = {}
        """The series that had an update since the last step, ordered by their latest one."""
        self._topics: dict[str, CountedPosts] = {}
        self._posted: set[str] = set()
        self._offers: set[str] = set()
        """Those since the last step that another rank may have seen accepted."""

    def count(self) -> int:
        """Returns the steps so far, with those on which the ranks have not yet agreed."""
        if self._counting:
            return self._counting[-1].updates
        shared = (each.updates for each in self._others.values() if each.is_shared)
        return self._start + min(shared, default=bool(self._others))

    def optimizer(self) -> Optimizer | None:
        """Returns the optimizer that counts."""
        return self._counting[-1].optimizer() if self._counting else None

    def connect(self, store: _C.TimedStore, rank: int, size: int) -> bool:
        """Joins a process group. Returns whether it drops steps that this rank has taken alone."""
        drops = self._store is None and size > 1 and bool(self._counting)
        if drops:
            self._counting.clear()
        self._store, self._rank, self._size = store if size > 1 else None, rank, size
        self._topics, self._posted, self._joins, self.absent = {}, set(), 0, ()
        self._forget_others()
        return drops

    def move_to(self, store: _C.TimedStore) -> None:
        """Repeats this rank's offers in another store of the same process group."""
        posted = self._posted
        self._store, self._topics, self._posted = store, {}, set()
        for key in sorted(posted):  # The descriptions precede the offers.
            self._post(key)

    def have_all_offered(self) -> bool:
        """Returns whether all ranks have offered a first series, if this one has."""
        first = f"shared/{self._start}"
        return first not in self._posted or self._all_have(first)

    def restart(self, count: int) -> None:
        """Continues from `count`. Call it on every rank."""
        self._start, self._counting = count, self._counting[-1:]
        for series in self._counting:
            series.updates = count
        self._forget_others()

    def before_join(self) -> None:
        """Posts this rank's count. Two keys alternate, as others may still read the last one."""
        self._joins += 1
        if self._store is not None:
            with suppress(Error):  # The next check reports a store that has failed.
                self._posts(f"joined/{self._joins % 2}").post(str(self.count()))

    def after_join(self) -> bool:
        """Takes the count of the rank that had the most data. Returns whether any rank had less."""
        counts: list[int] = []
        if self._store is not None:
            with suppress(Error):
                counts = self._posts(f"joined/{self._joins % 2}").merged(_two_highest)
        if len(counts) > 1:
            self._counting.clear()  # A rank may have had too few updates to agree on a series.
            self.restart(max(counts))
        return len(counts) > 1

    def after_update(self, optimizer: Optimizer, has_pass: bool) -> StepEnd | None:
        """Returns None unless the update ends a step. `has_pass` if it surely follows a pass."""
        with suppress(Error):
            for posts in self._topics.values():
                posts.repeat_failed_post()
        parameters = parameters_of(optimizer)
        identity = _identity_of(parameters)
        for known in reversed(self._counting):
            if known.optimizer() is optimizer and known.identity == identity:
                return self._continue(known) if known.advance(parameters, has_pass) else None
        series = self._others.get(identity)
        # A new parameter can get the id of one that a local optimizer has left behind.
        if series is None or (series.optimizer() is None and self._is_local(series)):
            series = _Series(optimizer, identity, count_nodes() != self._first_nodes)
        elif not series.advance(parameters, has_pass):
            return None
        series.optimizer = weakref.ref(optimizer)
        end = self._consider(series, optimizer)
        if end is None:
            self._others.pop(identity, None)
            self._others[identity] = series
        return end

    def _is_local(self, series: _Series) -> bool:
        return self._store is not None and series.updates > 2 and not series.was_shared

    def _continue(self, series: _Series) -> StepEnd:
        later = self._counting[self._counting.index(series) + 1 :]
        goes_back = bool(later) or any(map(self._all_have, self._offers))
        if goes_back:  # Each return costs a check, so series that take turns must stop doing it.
            self._patience *= 4
            del self._counting[len(self._counting) - len(later) :]
        self._forget_others()
        return StepEnd(series.updates, goes_back)

    def _consider(self, series: _Series, optimizer: Optimizer) -> StepEnd | None:
        """Lets `series` count if it is the job's first, or succeeds the one that has counted."""
        last = self._counting[-1] if self._counting else None
        if last is None:
            return self._begin(series, optimizer)
        if self.absent and series.is_shared and series.updates == 2 and not self._silent_ranks():
            self.absent, self._counting = (), []  # The earlier updates were not the job's.
            return self._adopt(series, self._start, goes_back=True)
        is_gone, is_same = last.optimizer() is None, last.identity == series.identity
        is_alike = series.is_shared or not last.was_shared
        if is_same or last.optimizer() is optimizer:  # One was replaced, and the other has stayed.
            if not (is_gone or (series.updates > 1 and is_alike)):
                return None
            series.was_shared |= self._counting.pop().was_shared
            return self._adopt(series, last.updates)
        if series.is_shared and not last.was_shared:
            return self._begin(series, optimizer)
        patience = 1 if is_gone and self._patience == _PATIENCE else self._patience
        if not (is_alike or is_gone):
            if series.updates == patience:
                self._say(last.updates, optimizer, "are not counted, because they are local")
            return None
        if not self._is_agreed(series, optimizer, last.updates, patience):
            return None
        self._say(last.updates, optimizer, "count as the job's steps from here on")
        return self._adopt(series, last.updates)

    def _begin(self, series: _Series, optimizer: Optimizer) -> StepEnd | None:
        if not self._is_agreed(series, optimizer, self._start, 1):
            if not series.is_shared or series.updates < _PATIENCE:
                return None
            self.absent = self._agree_on_absent(self._silent_ranks())
        elif self._store is not None and self._rank in self._agree_on_absent(None):
            return self._adopt(series, self._start, goes_back=True)  # The others do that too.
        local = f"local/{self._start}"
        goes_back = series.updates == 2 and local in self._posted and self._all_have(local)
        return self._adopt(series, self._start, goes_back or bool(self._counting))

    def _silent_ranks(self) -> list[int]:
        with suppress(Error):
            return self._posts(f"shared/{self._start}").merged(_without_post)
        return list(range(self._size))

    def _agree_on_absent(self, silent: list[int] | None) -> tuple[int, ...]:
        """The first rank that proposes a list decides. With None, it only reads the decision."""
        assert self._store is not None
        key = f"steps/absent/{self._start}"
        with suppress(Error):
            if silent is None:
                return tuple(json.loads(self._store.get(key) or "[]"))
            absent = json.loads(self._store.put_first(key, json.dumps(silent)))
            return () if self._rank in absent else tuple(absent)
        return ()

    def _adopt(self, series: _Series, start: int, goes_back: bool = False) -> StepEnd:
        series.updates += start
        self._counting = [*(x for x in self._counting if x.optimizer() is not None), series]
        self._forget_others()
        return StepEnd(series.updates, goes_back)

    def _is_agreed(self, series: _Series, optimizer: Optimizer, start: int, patience: int) -> bool:
        """The offers are read one update later, when a collective has made all ranks post them."""
        if self._store is None or series.updates < patience:
            return series.updates >= patience
        described = sum(bool(each.description) for each in self._others.values())
        if not series.description and described < _MOST_DESCRIBED:
            shapes = [_shape_of(each) for each in parameters_of(optimizer)]
            options = [x for x in optimizer.defaults.values() if isinstance(x, (int, float))]
            text = f"{type(optimizer).__name__}{shapes}{options}"
            series.description = f"optimizer/{zlib.crc32(text.encode())}"
            self._post(series.description)
        # A host that runs ahead of its GPU must not confirm the local optimizer of another rank.
        offer = f"{'shared' if series.is_shared or series.updates == 1 else 'local'}/{start}"
        self._offers.add(offer)
        if self._post(offer) or series.updates == patience:
            return False
        is_due = series.updates < patience + _PATIENCE or series.updates % _PATIENCE == 0
        return is_due and self._all_have(offer) and not self._has_better(series)

    def _has_better(self, series: _Series) -> bool:
        """Returns whether some ranks lack `series`, but all have one that takes turns with it."""
        others = list(self._others.values())
        later = others[others.index(series) + 1 :]
        # A rank describes those later, so in this order a slow rank cannot change the answer.
        has_common = any(self._all_have(each.description) for each in later if each.description)
        return has_common and bool(series.description) and not self._all_have(series.description)

    def _post(self, key: str) -> bool:
        """Returns whether this rank has not posted `key` before."""
        if self._store is None or key in self._posted:
            return False
        self._posted.add(key)
        with suppress(Error):
            self._posts(key).post("1")
        return True

    def _posts(self, key: str) -> CountedPosts:
        assert self._store is not None
        if key not in self._topics:
            self._topics[key] = CountedPosts(self._store, f"steps/{key}", self._rank, self._size)
        return self._topics[key]

    def _all_have(self, key: str) -> bool:
        if self._store is None:
            return True
        try:
            posts, absent = self._posts(key), set(self.absent)
            if (lacking := self._size - posts.count()) > len(absent):
                return False
            return lacking <= 0 or absent.issuperset(posts.merged(_without_post))
        except Error:  # The steps go on, so that the next check reports the failed store.
            return True

    def _forget_others(self) -> None:
        self._others.clear()
        self._offers.clear()

    def _say(self, step: int, optimizer: Optimizer, what: str) -> None:
        if self._rank == 0:
            say("further-optimizer", step, optimizer=type(optimizer).__name__, effect=what)
