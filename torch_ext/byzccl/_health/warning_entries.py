# SPDX-License-Identifier: MIT
"""Brings the warnings and errors that only some ranks see into the run log."""

from __future__ import annotations

import json
import math
import re
import time
import zlib
from collections import deque
from collections.abc import Hashable
from contextlib import suppress
from pathlib import Path
from typing import Any

from byzccl import _C
from byzccl._health.log_file import LogFile, append
from byzccl._health.mailbox import Mailbox
from byzccl._messages import MESSAGES, Logged, Repeat
from byzccl.errors import Error

SUBGROUP_EVENTS = ("suspect", "well")
"""The entries that only one subgroup knows of, and that its first rank forwards whole."""
_REPEAT_PAUSE = 60.0
"""A warning that recurs gets an entry the 10th, 100th, ... time, and after so many seconds."""
_READ_PAUSE = 1.0
_TOPICS = 16
"""The ranks forward at most so many different warnings with one code and count in that pause."""
_MOST_KINDS, _MOST_RANKS, _MOST_CHARACTERS = 4096, 256, 4000


def _kind(fields: dict[str, Any]) -> Hashable:
    """Repetitions of a warning differ in their steps, times and counts."""
    return fields["code"], tuple(fields["job_ranks"]), re.sub(r"\d+", "", fields["seen"])


def _fields(code: str, step: Any, said: str, seen: str, ranks: Any, by: int) -> dict[str, Any]:
    """It converts and limits each value, which may come from a hostile rank."""
    return {
        **({} if step is None else {"step": int(step)}), "code": code,
        "said": str(said)[:_MOST_CHARACTERS], "seen": str(seen)[:_MOST_CHARACTERS],
        "job_ranks": [int(rank) for rank in ranks[:_MOST_RANKS]], "reported_by": int(by),
    }  # fmt: skip


def amend(log: LogFile, warning: Logged, job_rank: int) -> None:
    """Adds this rank's warning to a run that has ended."""
    log.amend("warning", **_fields(*warning, job_rank), count=1)


def append_last_error(path: Path, store: _C.TimedStore, error: Logged, job_rank: int) -> None:
    """Writes to another rank's log, unless a third rank has just done so.

    That writer may never read the forwarded error: it waits in a collective for this rank, and the
    launcher kills it as soon as this rank has exited. The first rank to fail is the nearest to the
    cause, and thousands may follow it.
    """
    own = str(job_rank)
    with suppress(Error, OSError):  # The program reports the error itself.
        if store.put_first(f"last-error/{time.time() // _REPEAT_PAUSE}", own) == own:
            append(path, "warning", **_fields(*error, job_rank), count=1)


class WarningEntries:
    """Any thread may add a warning."""

    def __init__(self) -> None:
        self.mailbox: Mailbox | None = None
        self.has_subgroups = False
        """Only such a job accepts whole entries, because its ranks trust each other."""
        self.alarms: set[str] = set()
        """The codes of the alarms that this rank knows of."""
        self._waiting: deque[dict[str, Any]] = deque(maxlen=256)
        self._counts: dict[Hashable, tuple[int, float]] = {}
        """How often each kind has occurred, and when it last got an entry."""
        self._written: dict[Hashable, tuple[int, float]] = {}
        """The same for the entries that this rank has written itself."""
        self._read_at = -math.inf

    def note(self, code: str) -> None:
        if MESSAGES[code].alarm:
            self.alarms.add(code)

    def add(self, warning: Logged, job_rank: int) -> None:
        """Keeps the warning for write() or forward(), unless it only repeats a recent one."""
        self.note(warning.code)
        fields, now = _fields(*warning, job_rank), time.monotonic()
        if len(self._counts) >= _MOST_KINDS:
            self._counts, self._written = {}, {}
        count, written = self._counts.get(kind := _kind(fields), (0, now))
        if is_due := Repeat.TENFOLD.is_due(count + 1) or now > written + _REPEAT_PAUSE:
            self._waiting.append(fields | {"count": count + 1})
        self._counts[kind] = count + 1, now if is_due else written

    def write(self, log: LogFile, is_urgent: bool = False) -> None:
        """Writes this rank's warnings, and once in a while looks for those of the others."""
        with log.lock:
            while self._waiting:
                log.write("warning", **(fields := self._waiting.popleft()))
                self._written[_kind(fields)] = fields["count"], time.monotonic()
        now = time.monotonic()
        if self.mailbox is not None and (is_urgent or now > self._read_at + _READ_PAUSE):
            self._read_at = now
            self.mailbox.read(lambda text: self._receive(log, text))

    def forward(self, only_alarms: bool) -> None:
        while self._waiting and self.mailbox is not None:
            with suppress(IndexError):  # Another thread has taken the last one.
                fields = self._waiting.popleft()
                # After a failure the store may be gone, and torch would print a traceback.
                is_wanted = MESSAGES[fields["code"]].alarm and fields["code"] != "step-failed"
                if is_wanted or not only_alarms:
                    kind = zlib.crc32(repr(_kind(fields)).encode()) % _TOPICS
                    topic = fields["code"], kind, len(str(fields["count"]))
                    self.mailbox.send(f"{topic}/{time.time() // _REPEAT_PAUSE}", json.dumps(fields))

    def forward_entry(self, event: str, fields: dict[str, Any]) -> None:
        if self.mailbox is not None:
            topic = f"{event}/{fields['rank']}/{time.time()}"
            self.mailbox.send(topic, json.dumps({"event": event, **fields}))

    def _receive(self, log: LogFile, text: bytes) -> None:
        with suppress(ValueError, TypeError, LookupError, OverflowError, RecursionError):
            got: dict[str, Any] = {"step": None, **json.loads(text)}
            if self.has_subgroups and got.get("event") in SUBGROUP_EVENTS:
                if "code" in got:
                    self.note(got["code"])
                log.write(got.pop("event"), **got)
                return
            names = "code", "step", "said", "seen", "job_ranks", "reported_by"
            fields = _fields(*(got[name] for name in names))
            count = int(got["count"])
            self.note(fields["code"])
            own, written = self._written.get(_kind(fields), (0, -math.inf))
            if count > own or time.monotonic() > written + _REPEAT_PAUSE:
                log.write("warning", **fields, count=count)

    def end_run(self) -> None:
        self._counts, self._written = {}, {}
        if self.mailbox is not None:
            self.mailbox.wait()
