# SPDX-License-Identifier: MIT
"""Finds the mutation sites of a source by pattern matching, and inserts all their mutants into it.
mutant.hpp selects one at run time."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from .guards import Guard

_COMPARISON = {"<": "Less", "<=": "LessOrEqual", ">": "Greater", ">=": "GreaterOrEqual"}
_NEIGHBOUR = {"<": "<=", "<=": "<", ">": ">=", ">=": ">"}

# Lines that are not executed, or only at compile time.
_SKIPPED = re.compile(
    r"^\s*#|make_integer_sequence|\btemplate\b|\bconstexpr\b|\bstatic_assert\b|\boperator\b|^\s*using\b"
)
# `C part[kWarp];`, `const void* x[N] = {`, `(&values)[kWarp]`: sizes, not indices.
_SIZE = re.compile(
    r"^(?!\s*return\b)\s*[\w:<>, ]+[\s*]\s*(?:const\s+)?\w+(?:\[[^\]]*\])+(?=;|\s*=\s*\{)"
    r"|\(&\w*\)(?:\[[^\]]*\])+"
)


@dataclass(frozen=True)
class Site:
    number: int
    file: str
    line: int
    text: str
    """The original line."""
    kind: str
    """barrier, comparison, one, start, index, order, guard, named"""
    change: str
    """Describes the change. Repetitions on lines with the same text are numbered from #2."""


@dataclass(frozen=True)
class _Edit:
    begin: int
    end: int
    kind: str
    change: str
    replacement: str
    """The new text, with {} for the mutant's number."""


def _edits(line: str) -> Iterator[_Edit]:
    code = line.split("//")[0]
    code = re.sub(r'"[^"]*"', lambda text: " " * len(text[0]), code)
    for found in re.finditer(r"__syncthreads\(\);", code):
        yield _Edit(
            found.start(), found.start(), "barrier", "dropped", "if (!byzccl_mutant::on({})) "
        )
    for found in re.finditer(
        r"(?:::)?(?:cuda|std)?(?:::)?memory_order_(?:release|acquire|acq_rel)\b", code
    ):
        yield _Edit(
            found.start(),
            found.end(),
            "order",
            "relaxed",
            f"byzccl_mutant::order({{}}, {found[0]})",
        )
    if _SKIPPED.search(code):
        return
    for found in re.finditer(r" (<=|>=|<|>) ", code):
        sign = found[1]
        yield _Edit(
            found.start(1),
            found.end(1),
            "comparison",
            f"{sign} -> {_NEIGHBOUR[sign]}",
            f"<byzccl_mutant::{_COMPARISON[sign]}{{{{{{}}}}}}>",
        )
    for found in re.finditer(r"(?<= [+-] )1(?![\w.>])", code):
        yield _Edit(found.start(), found.end(), "one", "1 -> 0", "byzccl_mutant::one({})")
    for found in re.finditer(r"for \([^;=]*= (0);", code):
        yield _Edit(found.start(1), found.end(1), "start", "0 -> 1", "byzccl_mutant::zero({})")
    sizes = [found.span() for found in _SIZE.finditer(code)]
    for found in re.finditer(r"(?<=[\w\])])\[(?=[^\[\]]+\])[^\[\]]+(\])", code):
        at = found.start(1)
        if not any(begin <= at < end for begin, end in sizes):
            yield _Edit(at, at, "index", f"{found[0]} + 1", " + byzccl_mutant::zero({})")


_LEAVES = re.compile(r"(?:return|throw|continue|break|goto)\b")
_DECLARES = re.compile(r"[^=!<>]=[^=]|;")


def _closing(code: str, opening: int) -> int:
    """Where the parenthesis at `opening` is closed, or -1."""
    depth = 0
    for at in range(opening, len(code)):
        depth += {"(": 1, ")": -1}.get(code[at], 0)
        if depth == 0:
            return at
    return -1


def _first_argument(code: str, opening: int) -> int:
    """Where the first argument of the call at `opening` ends, or -1."""
    depth = 0
    for at in range(opening, len(code)):
        depth += {"(": 1, "{": 1, ")": -1, "}": -1}.get(code[at], 0)
        if depth == 1 and code[at] == ",":
            return at
    return -1


def _guards(line: str, following: str) -> Iterator[_Edit]:
    """The mutants of a line in csrc that disable a check or skip an early exit."""
    code = line.split("//")[0]
    if _SKIPPED.search(code):
        return
    for found in re.finditer(r"\bBYZCCL_CHECK(\()", code):
        end = _first_argument(code, found.start(1))
        if end > 0:
            yield _Edit(found.end(1), found.end(1), "guard", "passes", "byzccl_mutant::passes({}, ")
            yield _Edit(end, end, "", "", ")")
    for found in re.finditer(r"\bif (\()", code):
        end = _closing(code, found.start(1))
        if end < 0 or _DECLARES.search(code[found.end(1) : end]):
            continue
        rest = code[end + 1 :].strip()
        if _LEAVES.match(rest) or (rest == "{" and _LEAVES.match(following.strip())):
            begin = found.end(1)
            yield _Edit(begin, begin, "guard", "not taken", "byzccl_mutant::taken({}, ")
            yield _Edit(end, end, "", "", ")")


_HOST = ("csrc/", "torch_ext/")


def _of_csrc(line: str, following: str) -> list[_Edit]:
    comparisons = [edit for edit in _edits(line) if edit.kind == "comparison"]
    return [*comparisons, *_guards(line, following)]


def _named(text: str, guards: Iterable[Guard]) -> dict[int, list[_Edit]]:
    """The edits that break these guards, by line."""
    edits = defaultdict(list)
    for guard in guards:
        ends = zip(guard.find(text), guard.around(), ("named", ""), strict=True)
        for at, replacement, kind in ends:
            column = at - text.rfind("\n", 0, at) - 1
            edits[text.count("\n", 0, at)].append(
                _Edit(column, column, kind, guard.broken, replacement)
            )
    return edits


def find(
    file: str, text: str, first: int, wanted: str = "all", guards: Iterable[Guard] = ()
) -> tuple[list[Site], str]:
    """The sites of a source, numbered from `first`, and the source with their mutants.

    wanted: "all", "order" for only memory orders, or "named" for only `guards`."""
    sites: list[Site] = []
    named = _named(text, guards)
    seen: Counter[tuple[str, str]] = Counter()
    lines = text.splitlines()
    constant = False  # inside a constexpr declaration of several lines
    for index, line in enumerate(lines):
        changed = line
        was_constant = constant
        constant = (constant or "constexpr" in line) and not line.rstrip().endswith((";", "{"))
        following = lines[index + 1] if index + 1 < len(lines) else ""
        found = _of_csrc(line, following) if file.startswith(_HOST) else list(_edits(line))
        if wanted == "order":
            found = [edit for edit in found if edit.kind == "order"]
        if constant or was_constant or wanted == "named":
            found = []
        replaced = []
        for edit in sorted([*named.get(index, []), *found], key=lambda edit: edit.begin):
            number = first + len(sites)
            replaced.append((edit, edit.replacement.format(number)))
            if not edit.kind:  # the closing half of an earlier edit
                continue
            change = edit.change
            seen[line.strip(), change] += 1
            if (count := seen[line.strip(), change]) > 1:
                change += f" #{count}"
            sites.append(Site(number, file, index + 1, line.strip(), edit.kind, change))
        for edit, replacement in reversed(replaced):
            changed = changed[: edit.begin] + replacement + changed[edit.end :]
        lines[index] = changed
    if sites:
        at = next(
            i for i, line in enumerate(lines) if line.startswith(("#pragma once", "#include"))
        )
        lines.insert(
            at + lines[at].startswith("#pragma"), '#include "tests/tools/mutants/mutant.hpp"'
        )
    return sites, "\n".join(lines) + "\n"
