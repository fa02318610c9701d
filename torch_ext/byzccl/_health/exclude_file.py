# SPDX-License-Identifier: MIT
"""The file of hosts that a scheduler should avoid: names or host lists, and comments after #."""

from __future__ import annotations

import os
import re
from pathlib import Path

from byzccl._health.interrupts import is_interrupt
from byzccl._inputs.arguments import shortened
from byzccl._messages import say

_MOST_HOSTS = 1 << 18


def _expanded(entry: str) -> list[str]:
    """Expands a host list of Slurm, such as rack[1-2]-node[01-03,07]. Raises ValueError."""
    hosts = [""]
    for place, part in enumerate(re.split(r"\[([^][]*)\]", entry)):
        if "[" in part or "]" in part:
            raise ValueError(entry)
        endings = [] if place % 2 else [part]
        for span in part.split(",") if place % 2 else ():
            first, dash, last = span.strip().partition("-")
            low, high = int(first), int(last if dash else first)
            if high < low or len(hosts) * (len(endings) + high - low) > _MOST_HOSTS:
                raise ValueError(entry)
            endings += (str(number).zfill(len(first)) for number in range(low, high + 1))
        hosts = [host + ending for host in hosts for ending in endings]
    return hosts


def _hosts_in(content: bytes) -> tuple[set[str], list[str]]:
    """Returns the hosts, and the entries that are no valid host lists."""
    hosts, invalid = set[str](), []
    text = re.sub("#.*", " ", content.decode("utf-8-sig", "replace"))
    for entry in re.findall(r"(?:\[[^][\n]*\]|[^\s,])+", text):
        try:
            hosts.update(_expanded(entry))
        except ValueError:
            hosts.add(entry)
            invalid.append(entry)
    return hosts, invalid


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
            hosts, invalid = _hosts_in(self.path.read_bytes() if self.path.is_file() else b"")
            if invalid:
                say("host-list-invalid", path=self.path, entry=shortened(repr(invalid[0])))
            return hosts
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
            new = "".join(f"{host}\n" for host in sorted(self.pending - _hosts_in(content)[0]))
            lines = (f"\n{new}" if new and content[-1:] not in (b"", b"\n") else new).encode()
            if lines and file.write(lines) != len(lines):
                file.truncate(size)  # A part of "node-17" may be the name of a healthy node.
                raise OSError("the disk is full")
