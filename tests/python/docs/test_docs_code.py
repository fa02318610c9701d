# SPDX-License-Identifier: MIT
"""A fenced block that names a file must quote that file's lines, in order.

    ```cpp docs/examples/nodes.cpp
    byzccl::Node node(transport, kCount, byzccl::DType::kFloat32);
    ...
    node.flush(deadline);
    ```

Consecutive lines of the block must be consecutive in the file, at any indentation. `...` stands for
omitted lines.
"""

from __future__ import annotations

import re
from textwrap import dedent
from typing import NamedTuple

import pytest

from pages import ROOT

FENCE = re.compile(r"^```\w+ +(\S+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)


class Quote(NamedTuple):
    page: str
    line: int
    file: str
    code: str


def quotes(page: str, text: str) -> list[Quote]:
    return [
        Quote(page, text.count("\n", 0, found.start()) + 1, found[1], found[2])
        for found in FENCE.finditer(text)
    ]


def find_fault(code: str, source: str) -> str:
    """Returns the first piece of `code` that is missing or out of order in `source`, or ""."""
    lines = source.splitlines()
    at = 0
    for piece in re.split(r"^\s*\.\.\.\n", code, flags=re.MULTILINE):
        wanted = dedent(piece).splitlines()
        while dedent("\n".join(lines[at : at + len(wanted)])).splitlines() != wanted:
            at += 1
            if at + len(wanted) > len(lines):
                return piece
        at += len(wanted)
    return ""


PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
QUOTES = [
    quote
    for page in PAGES
    for quote in quotes(str(page.relative_to(ROOT)), page.read_text(encoding="utf-8"))
]


@pytest.mark.parametrize("quote", QUOTES, ids=lambda quote: f"{quote.page}:{quote.line}")
def test_a_page_has_the_lines_of_the_file_that_it_quotes(quote: Quote) -> None:
    source = (ROOT / quote.file).read_text(encoding="utf-8")
    missing = find_fault(quote.code, source)
    assert not missing, f"{quote.file} does not have, or not in this order:\n{missing}"


def test_quotes_are_found_and_judged() -> None:
    page = "text\n\n```cpp a.cpp\nint a;\n  int b;\n...\nint d;\n```\n\n```\nfree\n```\n"
    (quote,) = quotes("page.md", page)
    assert (quote.line, quote.file) == (3, "a.cpp")
    assert find_fault(quote.code, "{\n  int a;\n    int b;\n  int c;\n  int d;\n}\n") == ""
    assert find_fault(quote.code, "int a;\n\n  int b;\nint d;\n") == "int a;\n  int b;\n"
    assert find_fault(quote.code, "int d;\nint a;\n  int b;\n") == "int d;\n"
    assert QUOTES, "the guides quote examples"
