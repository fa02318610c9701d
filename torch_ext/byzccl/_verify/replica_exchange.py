# SPDX-License-Identifier: MIT
"""Exchanges the checksums of the replicas through the store, once in each period."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Sequence

from torch.distributed import Store

from byzccl._health.interrupts import is_interrupt
from byzccl._health.record import Health, Replicas
from byzccl._health.replica_comparison import timed
from byzccl._inputs.user_input import error_line
from byzccl._verify import shared_reading
from byzccl.errors import Error

_KEPT = 4
"""The checks whose keys stay in the store. The watches of two ranks are never that far apart."""
_MOST_READERS = 64
"""In a larger job, one rank reads the checksums for all."""

_Texts = dict[int, str]


class ReplicaExchange:
    """A rank reads only when all others are known to have posted, so it awaits no straggler."""

    def __init__(self, store: Store, rank: int, size: int, every: int) -> None:
        self._store, self._rank, self._every = timed(store), rank, every
        self._has_one_reader = size > _MOST_READERS
        self._period: int | None = None
        self._restarts = 0
        self._posted: deque[list[str]] = deque()
        self.unread: dict[int, str] = {}
        """For the step of each check: why this rank could not post, or an empty text."""

    def restart(self) -> None:
        """Makes the next step due, whose number may be any. Call it on every rank."""
        self._period, self._restarts, self.unread = None, self._restarts + 1, {}

    def _prefix(self, step: int) -> str:
        return f"replicas/{self._restarts}/{step}"

    def post_if_due(self, replicas: Replicas, step: int) -> None:
        if step // self._every == self._period:
            return
        self.unread[step] = ""
        try:
            self._post(self._prefix(step), *replicas.checksums())
        except Exception as error:  # A lack of memory, say, must not end the training.
            if is_interrupt(error):
                raise
            self.unread[step] = error_line(error)
        self._period = step // self._every

    def _post(self, prefix: str, summary: str, details: str) -> None:
        own, shared = f"{prefix}/{self._rank}", f"{prefix}/of/{summary}"
        self._posted.append([own, shared])
        if self._has_one_reader:
            keys = shared_reading.keys_of(prefix)
            self._posted[-1] += keys
            self._store.remove(keys)  # An earlier run may have left them in torchrun's store.
        if not self._store.has([shared]):  # Equal replicas need only one copy.
            self._store.put(shared, details)
        self._store.put(own, summary)
        self._store.has([own])  # A TCPStore does not acknowledge a put.
        while len(self._posted) > _KEPT:
            self._store.remove(self._posted.popleft())

    def compare(
        self, replicas: Replicas, health: Health, step: int, lost: Sequence[int] = ()
    ) -> None:
        """Does nothing unless this rank has posted in `step`."""
        if (problem := self.unread.pop(step, None)) is None:
            return
        ranks = sorted(set(range(len(health.ranks.machines))).difference(lost))
        read = self._read_once if self._has_one_reader else self._read
        try:
            summaries, details = read(replicas, health, self._prefix(step), ranks)
        except (Error, ValueError, TypeError) as error:
            if is_interrupt(error):
                raise
            health.note_uncompared(step, problem or str(error))
        else:
            replicas.compare(health, step, summaries, details)

    def _read(
        self, replicas: Replicas, health: Health, prefix: str, ranks: Sequence[int]
    ) -> tuple[_Texts, _Texts]:
        """Returns the summaries of `ranks`, and the details that a comparison needs."""

        def read(keys: _Texts) -> _Texts:
            texts = self._store.get_all(list(keys.values())) if keys else []
            found = {rank: text for rank, text in zip(keys, texts, strict=True) if text is not None}
            if missing := sorted(keys.keys() - found.keys()):
                raise Error(f"the checksums of {health.ranks.name(missing)} are missing")
            return found

        summaries = read({rank: f"{prefix}/{rank}" for rank in ranks})
        needed = replicas.differ(summaries)
        return summaries, read({rank: f"{prefix}/of/{summaries[rank]}" for rank in needed})

    def _read_once(
        self, replicas: Replicas, health: Health, prefix: str, ranks: Sequence[int]
    ) -> tuple[_Texts, _Texts]:
        def read() -> str:
            summaries, details = self._read(replicas, health, prefix, ranks)
            return json.dumps([list(summaries.values()), list(details), list(details.values())])

        text = shared_reading.read_once(self._store, prefix, self._rank, read)
        summaries, needed, details = json.loads(text)
        return (
            dict(zip(ranks, map(str, summaries), strict=True)),
            dict(zip(needed, details, strict=True)),
        )
