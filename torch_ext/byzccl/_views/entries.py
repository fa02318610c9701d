# SPDX-License-Identifier: MIT
"""Reads the run log's lines of JSON."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, BinaryIO

from byzccl import _C
from byzccl._inputs.input_limits import MAX_LINE_BYTES, MIB

_DECODER = json.JSONDecoder()
# This cannot match inside a JSON string, where quotes are escaped.
_BEFORE_ENTRY = re.compile(rb'(?=\{\s*"event"\s*:)')
_STEP = re.compile(rb'\{"event": ?"step", ?"time": ?(\d+\.?\d*), ?"step": ?(\d{1,19}),')
# An editor or a JSON tool may have put these around the entries.
_PADDING = "\ufeff \t\r\n[,]"

Entry = dict[str, Any]
"""One line of the log. `event` is its type, as docs/reference/operations.md lists them. `time` is
Unix time in seconds. NaN and infinity, which JSON lacks, are written as null."""


@dataclass
class Damage:
    """The damaged lines that entries() has skipped in one file, over all calls."""

    count: int = 0
    first: int | None = None
    """The number of the first damaged line, counted from 1."""
    _line: int = 1
    _is_counted: bool = False

    def note(self, is_damaged: bool, ends_line: bool) -> None:
        """Records a line, or a part of one that is still being written."""
        if is_damaged and not self._is_counted:
            self.count += 1
            self.first = self.first or self._line
            self._is_counted = True
        if ends_line:
            self._line += 1
            self._is_counted = False

    def pass_lines(self, count: int) -> None:
        """Records so many whole lines without damage."""
        self._line += count
        self._is_counted = False

    def sentence(self) -> str:
        """Returns what to tell the user; nothing if no line is damaged."""
        if self.count > 1:
            return f"{self.count} damaged lines were skipped; the first is line {self.first}."
        return f"1 damaged line was skipped: line {self.first}." if self.count else ""

    def content(self) -> dict[str, int | None]:
        """Returns the fields for --json."""
        return {"skipped_lines": self.count, "first_skipped_line": self.first}


def entries(
    file: BinaryIO, damage: Damage | None = None, has_ranks: bool = True, folds: bool = False
) -> Iterator[Entry]:
    """Yields the entries from the file's position on. Raises ValueError for an overlong line.

    An entry that is still being written is left for the next call. One that is damaged, or that a
    crash cut off, is skipped and recorded in `damage`. An entry that earlier versions appended to
    the same line is still read. Without `has_ranks`, a step that follows another may become an
    entry "bare step" with only its time and number, which is much faster to read. With `folds`,
    consecutive steps may become one entry: see fold_of().
    """
    may_skip = False
    lines = iter(partial(file.readline, MAX_LINE_BYTES + 1), b"")
    for line in _with_folds(lines) if folds else lines:
        if isinstance(line, _C.StepFold):
            if damage is not None:
                damage.pass_lines(len(line))
            step, time = line.steps[0]
            yield {"event": "step", "time": time, "step": step, "fold": line, **line.last_entry()}
            continue
        if len(line) > MAX_LINE_BYTES:
            raise ValueError(f"this is no run log: a line exceeds {MAX_LINE_BYTES // MIB} MiB")
        if line.endswith(b"}\n") and (start := _STEP.match(line)) and line.find(b"{", 1) < 0:
            entry, rest = (_bare(start), "") if may_skip else _entry(line)
            if entry is not None and not rest:
                may_skip = not has_ranks
                if damage is not None:
                    damage.note(False, True)
                yield entry
                continue
        pieces = _BEFORE_ENTRY.split(line)
        found, rests = zip(*map(_entry, pieces), strict=True)
        ends_line = line.endswith(b"\n")
        if damage is not None:
            damage.note(any(rests if ends_line else rests[:-1]), ends_line)
        yield from filter(None, found)
        if not ends_line:
            if found[-1] is None and file.seekable():
                file.seek(-len(pieces[-1]), os.SEEK_CUR)
            return


def fold_of(entry: Entry) -> _C.StepFold | None:
    """Returns the steps that an entry stands for, if it is not a single line of the log.

    Such an entry has the `step` and `time` of the first, and the `times_farther`, `not_finite` and
    `lost` of the last.
    """
    fold = entry.get("fold")
    return fold if isinstance(fold, _C.StepFold) else None


def _with_folds(lines: Iterator[bytes]) -> Iterator[bytes | _C.StepFold]:
    """Replaces consecutive lines of steps by folds, as far as those accept them."""
    fold = _C.StepFold()
    for line in lines:
        if fold.add(line):
            continue
        if len(fold):
            yield fold
            fold = _C.StepFold()
            if fold.add(line):
                continue
        yield line
    if len(fold):
        yield fold


def _bare(start: re.Match[bytes]) -> Entry:
    return {"event": "bare step", "time": float(start[1]), "step": int(start[2])}


def _entry(piece: bytes) -> tuple[Entry | None, str]:
    """Returns the entry with which `piece` begins, if any, and the text that is not part of it."""
    if text := piece.decode(errors="replace").strip(_PADDING):
        with suppress(ValueError, RecursionError):
            found, end = _DECODER.raw_decode(text)
            if isinstance(found, dict) and "event" in found:
                return found, text[end:]
    return None, text
