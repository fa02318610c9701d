# SPDX-License-Identifier: MIT
"""Reads a run log together with the files that rotation has split from it."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from byzccl._inputs.user_input import open_lines
from byzccl._watch.run_log import Damage, Entry, entries


def _rotated(path: Path) -> list[Path]:
    """Returns the older parts as logrotate names them, by number or by date, oldest first."""
    ages = {}
    for other in path.parent.glob(f"{glob.escape(path.name)}[.-]*"):
        if found := re.fullmatch(
            r"(?:\.(\d{1,3})|-(\d{8,10}))(\.gz)?", other.name[len(path.name) :]
        ):
            ages[other] = -int(found[1]) if found[1] else int(found[2])
    return sorted(ages, key=ages.__getitem__)


class RunFiles(ExitStack):
    """A context whose methods raise OSError and ValueError."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path
        self.damage = Damage()
        """Lines are counted from the start of the oldest part."""
        self._older = _rotated(path)
        self._open()

    def _open(self) -> None:
        self._status = os.stat(self._path)
        self.file = self.enter_context(open_lines(self._path))

    def entries(self) -> Iterator[Entry]:
        """Yields the entries that no earlier call has yielded."""
        while self._older:
            with open_lines(self._older.pop(0)) as file:
                yield from entries(file, self.damage)
        is_replaced = self._is_replaced()
        yield from entries(self.file, self.damage)
        if is_replaced:
            self.close()
            self._open()
            yield from entries(self.file, self.damage)

    def _is_replaced(self) -> bool:
        if not self._path.is_file():
            return False
        before, now = self._status, os.stat(self._path)
        is_same = os.path.samestat(before, now)
        if is_same:
            self._status = now
        # Until the job writes to a new file, it may still be writing to the old one.
        return now.st_size < before.st_size if is_same else now.st_size > 0
