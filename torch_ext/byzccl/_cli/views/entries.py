# SPDX-License-Identifier: MIT
"""What the reader of the run log gives the views. csrc/health/history/ has that reader."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

Entry = dict[str, Any]
"""One line of the log. `event` is its type, as docs/reference/run_log.md lists them. `time` is
Unix time in seconds. NaN and infinity, which JSON lacks, are written as null."""


@dataclass
class Damage:
    """The damaged lines that the reader has skipped."""

    count: int = 0
    first: int | None = None
    """The number of the first damaged line, counted from 1 at the start of the oldest part."""

    def sentence(self) -> str:
        """Returns what to tell the user; nothing if no line is damaged."""
        if self.count > 1:
            return f"{self.count} damaged lines were skipped; the first is line {self.first}."
        return f"1 damaged line was skipped: line {self.first}." if self.count else ""

    def content(self) -> dict[str, int | None]:
        """Returns the fields for --json."""
        return {"skipped_lines": self.count, "first_skipped_line": self.first}
