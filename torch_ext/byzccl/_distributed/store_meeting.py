# SPDX-License-Identifier: MIT
"""How checks use a store: to gather texts, and to find out whether all ranks are ready."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta

from torch.distributed import PrefixStore, Store

from byzccl import _C
from byzccl._health.interrupts import is_interrupt
from byzccl.errors import Error

PATIENCE = 5.0
"""The seconds for which a rank waits for the others before the work is postponed."""


def timed(store: Store) -> _C.TimedStore:
    """Returns the store as checks use it: with a timeout, and over torch's own connection."""
    return _C.TimedStore(store, 5000, may_connect=False)


def store_of_attempt(store: Store, rank: int, size: int) -> Store:
    """Returns `store` under a prefix that no earlier attempt of the job has used on this rank.

    Each rank calls it once, and waits for no other. A rank that finds its place taken begins the
    next attempt for all. torchrun's count of restarts cannot serve, as it differs between hosts.
    Ranks that create a communicator get such a store from its rendezvous instead.
    """
    places, own, attempt = timed(store), os.urandom(8).hex(), 0
    with suppress(Error):  # The next check reports a store that has failed.
        for attempt in itertools.count():
            if not places.has([ended := f"{size}/{attempt}/ended"]):
                if places.put_first(f"{size}/{attempt}/place/{rank}", own) == own:
                    break
                places.put(ended, "yes")
    return PrefixStore(f"{size}/{attempt}", store)


def post(store: _C.TimedStore | None, topic: str, rank: int, text: str) -> None:
    """Returns once gather() would find the text. The next check reports a store that has failed."""
    if store is not None:
        with suppress(Error):
            store.put(key := f"{topic}/{rank}", text)
            store.has([key])  # A TCPStore does not acknowledge a put.


def gather(store: _C.TimedStore | None, topic: str, size: int) -> list[str]:
    """Returns what each rank has posted, or "". It waits for no rank."""
    if store is not None:
        with suppress(Error):
            return [x or "" for x in store.get_all([f"{topic}/{rank}" for rank in range(size)])]
    return [""] * size


def exchange(
    store: Store, topic: str, rank: int, size: int, text: str, timeout: timedelta
) -> list[str]:
    """Like post() and gather(), but waits for all ranks. Raises torch's error after `timeout`."""
    keys = [f"{topic}/{each}" for each in range(size)]
    store.set(keys[rank], text)
    store.wait(keys, timeout)
    return [value.decode() for value in store.multi_get(keys)]


def meet(
    store: _C.TimedStore, key: str, rank: int, ranks: Sequence[int], interrupts: list[Exception]
) -> bool:
    """Returns whether all `ranks` have called this with `key` in time. All get the same answer.

    No rank can know that the others are about to run the same forward pass: it may be evaluating
    alone, while they wait for it in a barrier. The answer stays in the store, under `key`. The
    exception of a signal handler ends the wait, and is added to `interrupts`. Raises Error.
    """
    own, arrivals = f"{key}/{rank}", [f"{key}/{each}" for each in ranks]
    deadline, pause, is_complete = time.monotonic() + PATIENCE, 1e-4, False
    try:
        store.put(own, "here")
        while not store.has([key]):
            is_complete = rank == ranks[0] and store.has(arrivals)
            if is_complete or time.monotonic() > deadline:
                break
            time.sleep(pause)
            pause = min(1.3 * pause, 0.05)
    except Exception as error:
        if not is_interrupt(error):
            raise
        interrupts.append(error)
    finally:  # A rank that is interrupted withdraws.
        has_met = store.put_first(key, "yes" if is_complete else "no") == "yes"
    with suppress(Error):  # The others rely on the answer.
        store.remove([own])
    return has_met
