# SPDX-License-Identifier: MIT
"""The file of hosts that a scheduler should avoid: names or host lists, and comments after #."""

from __future__ import annotations

import codecs
import os
import re
from pathlib import Path

from byzccl._health.interrupts import is_interrupt
from byzccl._inputs.arguments import shortened
from byzccl._messages import say

_MOST_HOSTS = 1 << 18
_ENTRY = re.compile(r"""(?:\[[^][\n]*\]|[^\s,;"'\u2018\u2019\u201c\u201d\ufeff])+""")
"""White space, commas, semicolons and quotes separate the entries, except within brackets."""


def is_host_name(text: str) -> bool:
    return re.fullmatch(r"\w[\w.:@+-]*", text) is not None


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


def _decoded(content: bytes) -> tuple[str, str]:
    """Returns the text with "\\n" for every line end, and the encoding in which to append to it."""
    encoding = "utf-8"
    if content.startswith(codecs.BOM_UTF16_LE) or content[1:2] == b"\0":
        encoding = "utf-16-le"
    elif content.startswith((codecs.BOM_UTF16_BE, b"\0")):
        encoding = "utf-16-be"
    # A shell's >> and releases before 0.8.0 append ASCII lines to a file of any encoding.
    appended = None if encoding == "utf-8" else re.search(rb"[!-~]{2}[^\0]*\n\Z", content)
    if appended is None:
        text = content.decode(encoding, "replace")
    else:
        wide = content[: appended.start() // 2 * 2].decode(encoding, "replace")
        text = f"{wide}\n{appended[0].decode('utf-8', 'replace')}"
        encoding = "utf-8"
    return re.sub("\r\n?", "\n", text), encoding


def hosts_in(content: bytes) -> tuple[set[str], list[str]]:
    """Returns the hosts of an exclude file, and its entries that are no valid host lists.

    Such an entry is among the hosts too, as BYZCCL_NODE_NAME can give a node any name.
    """
    hosts = set[str]()
    invalid = []
    for entry in _ENTRY.findall(re.sub("#.*", " ", _decoded(content)[0])):
        try:
            expanded = _expanded(entry)
        except ValueError:
            expanded = [entry]
        hosts.update(expanded)
        if not is_host_name(expanded[0]):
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
            hosts, invalid = hosts_in(self.path.read_bytes() if self.path.is_file() else b"")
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
            text, encoding = _decoded(content)
            new = "".join(f"{host}\n" for host in sorted(self.pending - hosts_in(content)[0]))
            lines = (f"\n{new}" if new and text[-1:] not in ("", "\n") else new).encode(encoding)
            if lines and file.write(lines) != len(lines):
                file.truncate(size)  # A part of "node-17" may be the name of a healthy node.
                raise OSError("the disk is full")
