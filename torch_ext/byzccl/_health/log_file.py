# SPDX-License-Identifier: MIT
"""Appends the entries of a run log to its file, which may be rotated or lack space for a while."""

from __future__ import annotations

import glob
import json
import math
import os
import re
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from byzccl._health.interrupts import is_interrupt
from byzccl._inputs.input_limits import MIB
from byzccl._inputs.user_input import open_lines, user_path
from byzccl._messages import say

_MAX_UNWRITTEN = 4 * MIB
"""Routine entries are dropped once so many bytes wait for the disk, and all at twice as many."""
_ROTATION_PAUSE = 1.0
"""The seconds for which steps do not look for a rotation, as that is slow on shared storage."""


def _plain(value: Any) -> Any:
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, (list, tuple)):
        return [_plain(one) for one in value]
    if isinstance(value, dict):
        return {name: _plain(one) for name, one in value.items()}
    return value


def _entry(event: str, content: dict[str, Any]) -> dict[str, Any]:
    return {"event": event, "time": round(time.time(), 3), **content}


def _line(entry: dict[str, Any]) -> bytes:
    try:  # _plain() would visit the numbers of all ranks in every step.
        text = json.dumps(entry, separators=(",", ":"), allow_nan=False)
    except ValueError:
        text = json.dumps(_plain(entry), separators=(",", ":"))
    return text.encode() + b"\n"


def create(path: Path) -> None:
    """Creates an empty log and its folder, unless they exist. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.open("ab").close()


def append(path: Path, event: str, **content: Any) -> int:
    """Adds one entry to the newest run of a file, and returns the file's size."""
    with path.open("ab") as file:
        file.write(_line(_entry(event, content)))
        return file.tell()


def rotated_parts(path: Path) -> list[Path]:
    """Returns the older parts as logrotate names them, by number or by date, oldest first."""
    ages = {}
    for other in path.parent.glob(f"{glob.escape(path.name)}[.-]*"):
        if found := re.fullmatch(
            r"(?:\.(\d{1,3})|-(\d{8,10}))(\.gz)?", other.name[len(path.name) :]
        ):
            ages[other] = -int(found[1]) if found[1] else int(found[2])
    return sorted(ages, key=ages.__getitem__)


class LogFile:
    """Writes each line at once, so that readers see it. Only the constructor raises OSError."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = user_path(path).absolute()
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self._file = self.path.open("ab", buffering=0)
        self.lock = threading.RLock()
        """Other threads write warnings."""
        self.written_at = time.monotonic()
        self._is_regular = self.path.is_file()
        self.move_to(self.path)
        self._newest: dict[tuple[str, object], dict[str, Any]] = {}
        """The last entry of each event and rank or code, in order. A new file begins with these."""
        self._size, self._looked_at = 0, -math.inf
        self._has_failed = False

    def move_to(self, path: Path) -> None:
        """Writes another regular file. Call it before the first entry."""
        self.path = path
        # The previous job may have ended in the middle of a line.
        self._unwritten = bytearray(b"" if self._tail(1) in (b"", b"\n") else b"\n")

    def _tail(self, size: int) -> bytes:
        if not (self._is_regular and os.access(self.path, os.R_OK)):
            return b""
        with self.path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - size))
            return file.read(size)

    def last(self, event: str) -> dict[str, Any]:
        """Returns the last entry of that event near the end of the log, or an empty dict."""
        start = f'{{"event":"{event}"'.encode()
        with self._tolerating(), suppress(ValueError, RecursionError):
            tail = self._tail(4 * MIB)
            if start not in tail and (older := rotated_parts(self.path)):
                with open_lines(older[-1]) as file:
                    tail = b"".join(deque((line for line in file if line.startswith(start)), 1))
            return dict(json.loads(tail[tail.rindex(start) :].partition(b"\n")[0]))
        return {}

    def write(self, event: str, **content: Any) -> None:
        if self._file.closed:  # A callback may close the watch.
            return
        entry = _entry(event, content)
        with self.lock:
            self.written_at = time.monotonic()
            if len(self._unwritten) < _MAX_UNWRITTEN * (1 if event in ("step", "check") else 2):
                self._unwritten += _line(entry)
            self.flush(may_be_late=event == "step")
            if event != "step":
                key = event, content["code"] if event == "warning" else content.get("rank")
                self._newest.pop(key, None)
                self._newest[key] = entry

    def flush(self, may_be_late: bool = False) -> None:
        """Writes what is left. With `may_be_late`, it may go to a file that was just rotated."""
        if not self._unwritten:
            return
        with self.lock, self._tolerating():
            if self._file.closed:
                return
            is_recent = may_be_late and time.monotonic() < self._looked_at + _ROTATION_PAUSE
            if self._is_regular and not is_recent:
                self._reopen()
            while self._unwritten:
                count = self._file.write(bytes(self._unwritten))
                del self._unwritten[:count]
                self._size += count
            self._has_failed = False

    def _reopen(self) -> None:
        """Follows a rotation, by renaming or by truncation, and replaces a stale handle."""
        self._looked_at = time.monotonic()
        old, self._file = self._file, self.path.open("ab", buffering=0)
        size = self._file.seek(0, os.SEEK_END)
        if size < self._size:
            repeated = (_line(entry | {"repeated": True}) for entry in self._newest.values())
            self._unwritten[:0] = b"".join(repeated)
        self._size = size
        old.close()

    @contextmanager
    def _tolerating(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if is_interrupt(error):
                raise
            had_failed, self._has_failed = self._has_failed, True  # The warning is an entry too.
            if not had_failed:
                say("log-not-written", path=self.path, error=error)

    def close(self) -> None:
        self.flush()
        with self.lock, self._tolerating():
            self._file.close()

    def amend(self, event: str, **content: Any) -> None:
        """Adds an entry after close(), unless the file may have a newer run."""
        with self.lock, self._tolerating():
            if self.path.is_file() and self._has_only_gained_warnings():
                self._size = append(self.path, event, **content)

    def _has_only_gained_warnings(self) -> bool:
        """Another rank of the run may have added its last error."""
        if (size := self.path.stat().st_size) <= self._size:
            return size == self._size
        with self.path.open("rb") as file:
            file.seek(self._size)
            return all(line.startswith(b'{"event":"warning"') for line in file)
