# SPDX-License-Identifier: MIT
"""Writes the core's table of excluded combinations into docs/reference/options.md."""

import re
from pathlib import Path

from byzccl import _C

PAGE = Path(__file__).parents[1] / "reference" / "options.md"


def updated_page() -> str:
    rows = [
        f"| {feature} | {'; '.join(others)} |" for feature, others in _C.excluded_combinations()
    ]
    begin, end = "<!-- begin: combinations -->", "<!-- end: combinations -->"
    table = "\n".join([begin, "", "| with | you cannot use |", "|---|---|", *rows, "", end])
    text, count = re.subn(f"{begin}.*?{end}", lambda _: table, PAGE.read_text(), flags=re.DOTALL)
    assert count == 1
    return text


if __name__ == "__main__":
    PAGE.write_text(updated_page())
