# SPDX-License-Identifier: MIT
"""Edge lists as networkx, numpy and spreadsheets write them."""

from __future__ import annotations

import re
from pathlib import Path

from byzccl._base.user_input import read_text

_SEPARATORS = str.maketrans(',;|"', "    ")
_SPREADSHEET_ERROR = re.compile(r"#(?:N/A|[A-Z/0]+[!?])[,;\t]")  # not a comment, despite the #


def read_edges(path: Path, n: int) -> list[tuple[int, int]]:
    """The edges among the nodes 0 to n - 1, one in each line. Raises OSError or ValueError.

    Spaces, tabs, commas or semicolons separate the two nodes. Comments begin with # or %, and the
    lines before the first edge may be a header. Weights other than 1 are refused, not ignored.
    """
    edges: set[tuple[int, int]] = set()
    for number, found in enumerate(re.finditer(r"(?m)^.*$", read_text(path)), 1):
        line = found[0]
        bare = line if _SPREADSHEET_ERROR.match(line) else line.partition("#")[0].partition("%")[0]
        # networkx writes an edge's attributes as a dict.
        words = bare.replace("{}", "").translate(_SEPARATORS).split(maxsplit=3)
        numbers = [_number(word) for word in words]
        if not words or (not edges and _is_header(bare, numbers)):
            continue
        a, b, *rest = [*numbers, None] if len(numbers) == 1 else numbers
        if a is None or b is None or not (_is_node(a, n) and _is_node(b, n)):
            raise ValueError(
                f"line {number}: two nodes below {n} are wanted, numbered from 0, got {line[:80]!r}"
            )
        if rest not in ([], [1]):
            raise ValueError(
                f"line {number}: an edge is two nodes, without a weight or other attributes, got "
                f"{line[:80]!r}"
            )
        edges.add((int(a), int(b)))
    if missing := sorted(set(range(n)).difference(*edges)) if n > 1 else []:
        raise ValueError(f"node {missing[0]} of the {n} workers has no edge in the file")
    return sorted(edges)


def _number(word: str) -> float | None:
    try:
        return float(word)  # numpy.savetxt writes 1.000000000000000000e+00
    except ValueError:
        return None


def _is_node(number: float, n: int) -> bool:
    return number.is_integer() and 0 <= number < n


def _is_header(line: str, numbers: list[float | None]) -> bool:
    """Whether the line is a header. A mistyped first edge, such as "O 1", is not one."""
    return all(number is None for number in numbers) and any(map(str.isalpha, line[:80]))
