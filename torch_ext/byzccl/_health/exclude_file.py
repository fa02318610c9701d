# SPDX-License-Identifier: MIT
"""The file of hosts that a scheduler should avoid: one name per line, and comments after #."""

from __future__ import annotations

import os
import re
from pathlib import Path

from byzccl._health.interrupts import is_interrupt
from byzccl._messages import say


def _hosts_in(content: bytes) -> set[str]:
    return set(re.sub("#.*|,", " ", content.decode("utf-8-sig", "replace")).split())


class ExcludeFile:
    """No error of the file ends the training."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.pending: set[str] = set()
        """The hosts that flush() has yet to write."""
        self._has_warned = False

    def hosts(self) -> set[str]:
        """Returns the listed hosts. Warns if no host could be added later."""
        try:
            nearest = next(path for path in (self.path, *self.path.parents) if path.exists())
            if not os.access(nearest, os.W_OK) or nearest.is_dir() == (nearest == self.path):
                say("exclude-file-unusable", path=self.path, problem="written")
            return _hosts_in(self.path.read_bytes()) if self.path.is_file() else set()
        except OSError as error:
            if is_interrupt(error):
                raise
            say("exclude-file-unusable", path=self.path, problem=f"read: {error}")
            return set()

    def flush(self) -> None:
        try:
            self._append()
        except OSError as error:
            if is_interrupt(error):
                raise
            if not self._has_warned:
                hosts = ", ".join(sorted(self.pending))
                say("host-not-listed", hosts=hosts, path=self.path, error=error)
            self._has_warned = True
        else:
            self.pending, self._has_warned = set(), False

    def _append(self) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a+b", buffering=0) as file:
            size = file.seek(0, os.SEEK_END)
            content = os.pread(file.fileno(), size, 0)
            new = "".join(f"{host}\n" for host in sorted(self.pending - _hosts_in(content)))
            lines = (f"\n{new}" if new and content[-1:] not in (b"", b"\n") else new).encode()
            if lines and file.write(lines) != len(lines):
                file.truncate(size)  # A part of "node-17" may be the name of a healthy node.
                raise OSError("the disk is full")
