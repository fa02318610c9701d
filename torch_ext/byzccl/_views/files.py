# SPDX-License-Identifier: MIT
"""Reads a run log together with the files that rotation has split from it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from byzccl import _C
from byzccl._inputs.user_input import open_lines
from byzccl._views.entries import Damage, Entry, entries
from byzccl._views.run_view import RunView, follow


class RunFiles(ExitStack):
    """A context whose methods raise OSError and ValueError."""

    def __init__(self, path: Path, silent_after: float | None = None) -> None:
        super().__init__()
        self._path, self._silent_after = path, silent_after
        self._view: RunView | None = None
        self.damage = Damage()
        """Lines are counted from the start of the oldest part."""
        self._older = _C.rotated_parts(path)
        self._open()

    def _open(self) -> None:
        self._status = os.stat(self._path)
        self.file = self.enter_context(open_lines(self._path))

    def view(self) -> RunView | None:
        """Returns the view of all entries so far, or None if no run has started."""
        view = self._view = follow(self.entries(), self._view)
        if view is not None:
            view.life.silent_after = self._silent_after
        elif self.file.seekable() and self.file.tell() > 0:
            raise ValueError(f"{self._path} is no run log, which has one JSON object in each line")
        return view

    def entries(self, has_ranks: bool = True) -> Iterator[Entry]:
        """Yields the entries that no earlier call has yielded, as the function entries() does."""
        while self._older:
            with open_lines(self._older.pop(0)) as file:
                yield from entries(file, self.damage, has_ranks, folds=has_ranks)
        is_replaced = self._is_replaced()
        yield from entries(self.file, self.damage, has_ranks, folds=has_ranks)
        if is_replaced:
            self.close()
            self._open()
            yield from entries(self.file, self.damage, has_ranks, folds=has_ranks)

    def _is_replaced(self) -> bool:
        if not self._path.is_file():
            return False
        before, now = self._status, os.stat(self._path)
        is_same = os.path.samestat(before, now)
        if is_same:
            self._status = now
        # Until the job writes to a new file, it may still be writing to the old one.
        return now.st_size < before.st_size if is_same else now.st_size > 0
