# SPDX-License-Identifier: MIT
"""Measures every rule under every adversary: draws docs/images/resilience.svg, and writes the
table of docs/reference/rules.md.

    python docs/pictures/resilience.py
"""

from __future__ import annotations

import re
from dataclasses import asdict
from pathlib import Path

from byzccl.lab.recipes.command import markdown_table
from byzccl.lab.resilience import matrix, picture, tables
from byzccl.lab.resilience.command import PICTURED

DOCS = Path(__file__).parents[1]
SIZES = ((4, 1), (8, 3), (64, 8))
"""The n and f of the table's columns."""


def main() -> None:
    picture.draw(matrix.cells(matrix.rules(), [PICTURED]), DOCS / "images" / "resilience.svg")
    cells = matrix.cells(matrix.rules(), SIZES)
    page = DOCS / "reference" / "rules.md"
    begin, end = "<!-- begin: sizes -->", "<!-- end: sizes -->"
    _, _, rows = markdown_table(asdict(tables.by_size(cells))).partition(
        "\n\n"
    )  # without the title
    new = f"{begin}\n\n{rows}\n{end}"
    text, count = re.subn(f"{begin}.*?{end}", lambda _: new, page.read_text(), flags=re.DOTALL)
    assert count == 1
    page.write_text(text)


if __name__ == "__main__":
    main()
