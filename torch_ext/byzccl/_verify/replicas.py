# SPDX-License-Identifier: MIT
"""Exchanges the checksums of the replicas through the store, once in each period."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from byzccl import _C
from byzccl._health.interrupts import is_interrupt
from byzccl._health.record import Health, Replicas
from byzccl._inputs.user_input import error_line
from byzccl._training.voters import Voters
from byzccl.errors import Error

_STORE_LIMIT_MS = 5000
_KEPT = 4
"""The checks whose keys stay in the store. The watches of two ranks are never that far apart."""


class ReplicaExchange:
    """A rank posts before a step's reduction, and reads after it, so it never waits for another."""

    def __init__(self, health: Health, voters: Voters) -> None:
        self._health, self._voters = health, voters
        self._store = _C.TimedStore(voters.store, _STORE_LIMIT_MS)
        self._period: tuple[int, int] | None = None
        self._posted: deque[list[str]] = deque()
        self._unread: dict[str, str] = {}
        """For the prefix of each check: why this rank could not post, or an empty text."""

    def _replicas(self) -> Replicas | None:
        """Under Join, a rank that has run out of data keeps older parameters."""
        is_possible = len(self._health.ranks.machines) > 1 and not self._voters.may_join()
        return self._health.replicas if is_possible else None

    def _prefix(self, step: int) -> str:
        return f"replicas/{self._health.resumptions}/{step}"

    def before_step(self, step: int) -> None:
        if (replicas := self._replicas()) is None:
            if self._voters.may_join():
                self._health.last_equal_step = None
                self._health.ended(
                    step, "replicas are not compared once a model has been in a Join"
                )
            return
        health, prefix = self._health, self._prefix(step)
        replicas.heal(health, step)
        period = health.resumptions, step // health.settings.verify_every
        if period == self._period:
            return
        self._unread[prefix] = ""
        try:
            self._post(prefix, *replicas.checksums())
        except Exception as error:  # A lack of memory, say, must not end the training.
            if is_interrupt(error):
                raise
            self._unread[prefix] = error_line(error)
        self._period = period

    def _post(self, prefix: str, summary: str, details: str) -> None:
        own, shared = f"{prefix}/{self._health.ranks.own}", f"{prefix}/of/{summary}"
        self._posted.append([own, shared])
        if not self._store.has([shared]):  # Equal replicas need only one copy.
            self._store.put(shared, details)
        self._store.put(own, summary)
        self._store.has([own])  # A TCPStore does not acknowledge a put.
        while len(self._posted) > _KEPT:
            self._store.remove(self._posted.popleft())

    def after_step(self, step: int, lost: Sequence[int]) -> None:
        health, prefix = self._health, self._prefix(step)
        problem = self._unread.pop(prefix, None)
        if problem is None or (replicas := self._replicas()) is None:
            return
        ranks = [rank for rank in range(len(health.ranks.machines)) if rank not in lost]
        try:
            summaries = self._read({rank: f"{prefix}/{rank}" for rank in ranks})
            needed = replicas.differ(summaries)
            details = self._read({rank: f"{prefix}/of/{summaries[rank]}" for rank in needed})
        except Error as error:
            health.missed(step, f"the replicas could not be compared: {problem or error}")
        else:
            replicas.compare(health, step, summaries, details)

    def _read(self, keys: dict[int, str]) -> dict[int, str]:
        texts = self._store.get_all(list(keys.values())) if keys else []
        found = {rank: text for rank, text in zip(keys, texts, strict=True) if text is not None}
        if missing := sorted(keys.keys() - found.keys()):
            raise Error(f"the checksums of {self._health.ranks.name(missing)} are missing")
        return found
