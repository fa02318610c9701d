# SPDX-License-Identifier: MIT
"""Carries texts from any rank to the one that writes the run log, through the job's store.

A sender takes the first free one of the numbered keys. So the reader needs one request to learn
that nothing has happened, however many ranks there are, and a rank without a text needs none.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from torch.distributed import PrefixStore, Store

from byzccl import _C
from byzccl.errors import Error

_CAPACITY = 64
"""Further texts are dropped while so many for each subgroup are unread."""
_TIMEOUT_MS = 2000


class Mailbox:
    """A short-lived thread makes the requests, so that a slow store delays no reduction."""

    def __init__(self, store: Store, subgroups: int = 1) -> None:
        self._capacity = _CAPACITY * subgroups
        self._store = _C.TimedStore(PrefixStore("mailbox", store), _TIMEOUT_MS, may_connect=False)
        self._next: int | None = None
        self._tasks: deque[Callable[[], None]] = deque(maxlen=_CAPACITY)
        self._working = threading.RLock()
        self._is_read_due = False

    def open(self) -> None:
        """Makes this rank the reader. It drops old texts, because a store may outlive a run."""
        if self._next is None:
            with self._working, suppress(Error):
                self._read(lambda text: None)

    def send(self, topic: str, text: str) -> None:
        """Only the first text of a topic arrives, as thousands of ranks may see the same thing."""
        self._start(lambda: self._send(topic, text))

    def _send(self, topic: str, text: str) -> None:
        first = self._first_unread()
        if first is not None and self._store.put_first(f"topic/{topic}", text) == text:
            for slot in range(first, first + self._capacity):
                if self._store.put_first(str(slot), text) == text:
                    return

    def _first_unread(self) -> int | None:
        """Returns None if no rank reads."""
        text = self._store.get("next") or b""
        return int(text[:18]) if text.isdigit() else None

    def read(self, receive: Callable[[bytes], None]) -> None:
        """Lets the thread pass each new text to `receive`."""
        if not self._is_read_due:
            self._is_read_due = True
            self._start(lambda: self._read(receive))

    def _read(self, receive: Callable[[bytes], None]) -> None:
        before, self._is_read_due = self._next, False
        if self._next is None:
            self._next = self._first_unread() or 0
        for _ in range(self._capacity):
            if (text := self._store.get(str(self._next))) is None:
                break
            self._next += 1
            receive(text)
        if self._next != before:
            self._store.put("next", str(self._next))

    def _start(self, task: Callable[[], None]) -> None:
        self._tasks.append(task)
        with suppress(RuntimeError):  # Python starts no thread while it exits.
            if threading.main_thread().is_alive():
                threading.Thread(target=self.wait, name="byzccl-mailbox", daemon=False).start()

    def wait(self) -> None:
        """Completes all requests. Each has a timeout, and the first failure ends the others."""
        # A signal handler may call this while its thread holds a lock that `receive` needs.
        if not self._working.acquire(timeout=5 * _TIMEOUT_MS / 1000):
            return
        try:
            while self._tasks:
                self._tasks.popleft()()
        except Error:  # The sender's own logger still has the warning.
            self._tasks.clear()
            self._is_read_due = False
        finally:
            self._working.release()
