# SPDX-License-Identifier: MIT
"""Reads the protocol guards that guards.txt breaks on purpose, and locates their code."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

LIST = Path(__file__).parent / "guards.txt"


@dataclass(frozen=True)
class Guard:
    broken: str
    """The guarantee that no longer holds, in words."""
    file: str
    code: str
    instead: str
    """The replacement: an expression for an expression, or zero or more statements for one."""

    def find(self, source: str) -> tuple[int, int]:
        """Returns the span of the guard's code in `source`, ignoring changes in white space."""
        words = r"\s+".join(re.escape(word) for word in self.code.split())
        found = [match.span() for match in re.finditer(words, source)]
        if len(found) != 1:
            raise SystemExit(f"guards.txt: {self.file} has this {len(found)} times: {self.code}")
        return found[0]

    def around(self) -> tuple[str, str]:
        """The text to insert before and after the code, with {} for the mutant's number."""
        instead = self.instead.replace("{", "{{").replace("}", "}}")
        if self.code.endswith(";"):
            return f"{{{{ if (byzccl_mutant::on({{}})) {{{{ {instead} }}}} else {{{{ ", " }} }}"
        return f"(byzccl_mutant::on({{}}) ? ({instead}) : (", "))"


def guards() -> list[Guard]:
    """Parses guards.txt. Each block has the broken guarantee, file, `- code`, `+ replacement`."""
    found = []
    for block in re.split(r"\n\s*\n", LIST.read_text()):
        lines = [line for line in block.splitlines() if line and not line.startswith("#")]
        if not lines:
            continue
        code, instead = (
            " ".join(line[1:].strip() for line in lines[2:] if line.startswith(sign))
            for sign in "-+"
        )
        if not code or any(line[0] not in "-+" for line in lines[2:]):
            raise SystemExit(f"guards.txt: not a guard:\n{block}")
        found.append(Guard(lines[0], lines[1], code, instead))
    return found
