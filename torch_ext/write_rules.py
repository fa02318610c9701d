# SPDX-License-Identifier: MIT
"""Writes the dataclasses of rules and pre-aggregations from the headers that define them.

    python torch_ext/write_rules.py

Run it after building the extension. The generated files are checked in, and a test fails if they
are out of date.
"""

import textwrap
from pathlib import Path

from byzccl import _C

PACKAGE = Path(__file__).parent / "byzccl/_rules"

BY_DISTANCES = "Rules that decide by the distances between the vectors, and the plain mean."
BY_COLUMNS = """Rules that look at each coordinate by itself.

They name nobody: their reports have no weights. A value that is not finite sorts last; a coordinate
with more than f of them becomes NaN.
"""
BEFORE = "Changes that are made to the vectors before a rule."


def class_name(name: str) -> str:
    return "".join(word.capitalize() for word in name.split("_"))


def wrapped(text: str, indent: int, hanging: int = 0) -> str:
    start = " " * indent
    return textwrap.fill(text, 100, initial_indent=start, subsequent_indent=start + " " * hanging)


def dataclass_of(row: tuple, base: str) -> str:
    name, bound, _, summary, details, parameters = row
    lines = [
        "@dataclass(frozen=True, repr=False)",
        f"class {class_name(name)}({base}):",
        wrapped(f'"""{summary}', 4),
        "",
        wrapped(f"Needs {bound}. {details}".strip(), 4),
    ]
    if parameters:
        lines += ["", "    Args:"]
    for parameter, meaning, _, default, _ in parameters:
        by_default = f"; {default} by default" if default else ""
        lines.append(wrapped(f"{parameter}: {meaning}{by_default}.", 8, 4))
    lines.append('    """')
    if parameters:
        lines.append("")
    for parameter, _, _, default, is_real in parameters:
        kind = "float" if is_real else "int"
        lines.append(f"    {parameter}: {kind}" + (" | None = None" if default else ""))
    return "\n".join(lines)


def module(about: str, rows: list, base: str) -> str:
    names = "".join(f'    "{name}",\n' for name in sorted(class_name(row[0]) for row in rows))
    head = f'''# SPDX-License-Identifier: MIT
# Written by torch_ext/write_rules.py.
"""{about}"""

from __future__ import annotations

from dataclasses import dataclass

from byzccl._rules.rule import {base}

__all__ = [
{names}]
'''
    return "\n\n".join([head, *(dataclass_of(row, base) + "\n" for row in rows)])


def by_columns(row: tuple) -> bool:
    """Returns whether the rule is coordinate-wise: it sorts columns and measures no distances."""
    required = ",".join(f"{p[0]}=1" for p in row[-1] if not p[3])
    return _C.Rule(f"{row[0]}({required})").plan(7) == (False, True)


def modules() -> dict[str, str]:
    """Returns the text of each generated file, by file name."""
    rules = _C.rule_table()
    return {
        "distance_rules.py": module(BY_DISTANCES, [r for r in rules if not by_columns(r)], "Rule"),
        "column_rules.py": module(BY_COLUMNS, [r for r in rules if by_columns(r)], "Rule"),
        "pre_aggregations.py": module(BEFORE, _C.pre_aggregation_table(), "Step"),
    }


if __name__ == "__main__":
    for name, text in modules().items():
        (PACKAGE / name).write_text(text)
