# SPDX-License-Identifier: MIT
"""How checks use a store: to gather texts, and to find out whether all ranks are ready."""

from __future__ import annotations

import itertools
import json
import os
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta

from torch.distributed import PrefixStore, Store, TCPStore

from byzccl import _C
from byzccl._base.interrupts import is_interrupt
from byzccl._base.ranks import listed
from byzccl.errors import Error

PATIENCE = 5.0
"""The seconds for which a rank waits for the others before the work is postponed."""
_ATTEMPT_SECONDS = 30.0
"""The store is busiest at the start, and a rank that gives up may stay in an earlier attempt."""


def timed(store: Store, seconds: float = 5.0) -> _C.TimedStore:
    """Returns the store as checks use it: with a timeout, and over torch's own connection."""
    return _C.TimedStore(store, round(1000 * seconds), may_connect=False)


def host_on_loopback(timeout: timedelta, port: int = 0) -> TCPStore:
    """Hosts a store for the ranks of this machine. By itself, torch listens on all interfaces."""
    with socket.create_server(("127.0.0.1", port), backlog=socket.SOMAXCONN) as listener:
        host, port = listener.getsockname()
        return TCPStore(
            host, port, None, True, timeout, wait_for_workers=False,
            master_listen_fd=listener.detach(),
        )  # fmt: skip


def served_by_rank(store: Store) -> TCPStore | None:
    """Returns the underlying store if a rank may serve it, and not a file or torchrun's agent."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    is_agents = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    return store if isinstance(store, TCPStore) and not is_agents else None


def has_gone(store: Store, seconds: float) -> bool:
    """Returns whether its rank has ended. A request would make torch print a traceback."""
    if (served := served_by_rank(store)) is None:
        return False
    try:
        socket.create_connection((served.host, served.port), seconds).close()
    except OSError as error:
        if is_interrupt(error):
            raise
        return True
    return False


class Attempt:
    """Finds a prefix of a store that no earlier attempt of the job has used on this rank.

    Each rank makes one, and waits for no other. A rank that finds its place taken begins the next
    attempt for all. torchrun's count of restarts cannot serve, as it differs between hosts. Ranks
    that create a communicator get such a prefix from its rendezvous instead.
    """

    def __init__(self, store: Store, rank: int, size: int) -> None:
        self._whole, self._rank, self._size = store, rank, size
        self.number = 0
        self._take_place()

    def _key(self, name: str) -> str:
        return f"{self._size}/{self.number}/{name}"

    def _take_place(self) -> None:
        places, own = timed(self._whole, _ATTEMPT_SECONDS), os.urandom(8).hex()
        with suppress(Error):  # The next check reports a store that has failed.
            while True:
                if not places.has([self._key("ended")]):
                    if places.put_first(self._key(f"place/{self._rank}"), own) == own:
                        return
                    places.put(self._key("ended"), "yes")
                self.number += 1

    def store(self) -> Store:
        return PrefixStore(f"{self._size}/{self.number}", self._whole)

    def follow(self) -> bool:
        """Returns whether the others have since begun a later attempt, which it then joins.

        A rank that had failed before it took its place finds that place free. Raises Error.
        """
        if not timed(self._whole).has([self._key("ended")]):
            return False
        self._take_place()
        return True


def store_of_attempt(store: Store, rank: int, size: int) -> Store:
    """Returns the store of an Attempt, for ranks that all take their places at their start."""
    return Attempt(store, rank, size).store()


def wait_until(is_done: Callable[[], bool], seconds: float, size: int = 1) -> bool:
    """Polls as one of `size` ranks that do so. Returns False after `seconds`."""
    start = time.monotonic()
    while not is_done():
        if (waited := time.monotonic() - start) >= seconds:
            return False
        time.sleep(min(_C.poll_pause(size, waited).total_seconds(), seconds - waited))
    return True


class CountedPosts:
    """A gather that every rank may look at whenever it likes, however many ranks have posted.

    A counter says with one request whether anything has changed. The methods raise Error.
    """

    def __init__(self, store: _C.TimedStore, topic: str, rank: int, size: int) -> None:
        self._store, self._topic, self._rank, self._size = store, topic, rank, size
        self._posts = _C.StoreGather(store, topic, rank, size)
        self._published: list[_C.StoreGather] = []
        self._unsent: str | None = None
        self._reminders = 0

    def post(self, text: str) -> None:
        """Returns once the others would find the text. No rank may need an older merge any more."""
        self._unsent = text
        self._posts.post(text, confirm=False)
        self._unsent = None  # An increment that times out still arrives, and must not be repeated.
        self._store.increment(f"{self._topic}/count")
        while self._published:
            self._published.pop().remove_result()

    def repeat_failed_post(self) -> None:
        """Call it in each step. The attempts become rare, because the store may be gone."""
        if self._unsent is not None:
            self._reminders += 1
            if self._reminders.bit_count() == 1:
                self.post(self._unsent)

    def count(self) -> int:
        """Returns how often post() has been called on all ranks."""
        return int(self._store.get(f"{self._topic}/count") or 0)

    def merged(self, merge: Callable[[list[str | None]], list[int]]) -> list[int]:
        """Returns `merge` of the posts so far. In a large job, one rank computes it for all."""
        if self._size <= _C.MOST_READERS:
            return merge(self._posts.read(range(self._size)))
        topic = f"{self._topic}/merged/{self.count()}"
        shared = _C.StoreGather(self._store, topic, self._rank, self._size)

        def compute() -> str:
            self._published.append(shared)
            return json.dumps(merge(self._posts.read(range(self._size))))

        return list(json.loads(shared.compute_once(compute, PATIENCE)))


class Rounds:
    """A series of all-gathers of short texts. Only the keys of the last one stay in the store."""

    def __init__(self, store: Store, topic: str, rank: int, size: int, timeout: timedelta) -> None:
        self._rank, self._size, self._seconds = rank, size, timeout.total_seconds()
        keys = timed(store, self._seconds)
        self._rounds = (_C.StoreGather(keys, f"{topic}/{k}", rank, size) for k in itertools.count())
        self._last: _C.StoreGather | None = None

    def exchange(self, text: str) -> list[str]:
        """Returns each rank's text. Raises Error, which names the ranks that are late."""
        gather, merged = next(self._rounds), ""

        def has_all() -> bool:
            nonlocal merged
            merged = gather.poll(json.dumps) or ""
            return bool(merged)

        gather.post(text, confirm=False)
        if not wait_until(has_all, self._seconds, self._size):
            late = gather.conclude(json.dumps)
            if not has_all():
                raise Error(f"{listed(late)} did not answer within {self._seconds:g} s")
        if self._last is not None:
            self._last.remove([self._rank])
            if self._rank == 0:
                self._last.remove_result()
        self._last = gather
        return list(json.loads(merged))


def meet(
    store: _C.TimedStore, key: str, rank: int, ranks: Sequence[int], interrupts: list[Exception]
) -> bool:
    """Returns whether all `ranks` have called this with `key` in time. All get the same answer.

    No rank can know that the others are about to run the same forward pass: it may be evaluating
    alone, while they wait for it in a barrier. The answer stays in the store, under `key`. The
    exception of a signal handler ends the wait, and is added to `interrupts`. Raises Error.
    """
    own, is_complete = ranks.index(rank), False
    arrivals = _C.StoreGather(store, key, own, len(ranks))

    def is_decided() -> bool:
        nonlocal is_complete
        is_complete = own == 0 and arrivals.is_complete()
        return is_complete or store.has([key])

    try:
        arrivals.post("here", confirm=False)
        wait_until(is_decided, PATIENCE, len(ranks) if own else 1)
    except Exception as error:
        if not is_interrupt(error):
            raise
        interrupts.append(error)
    finally:  # A rank that is interrupted withdraws.
        has_met = store.put_first(key, "yes" if is_complete else "no") == "yes"
    with suppress(Error):  # The others rely on the answer.
        arrivals.remove([own])
    return has_met
