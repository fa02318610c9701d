# SPDX-License-Identifier: MIT
"""A hook of MkDocs: the site shows the headers that cpp_api.md links to in the repository."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
ITEM = re.compile(r"^- \[(`\S+`)\]\(\.\./\.\./(\S+)\).*$", re.MULTILINE)


def on_page_markdown(markdown: str, **_: object) -> str:
    def shown(item: re.Match[str]) -> str:
        return f"### {item[1]}\n\n```cpp\n{(ROOT / item[2]).read_text(encoding='utf-8')}```\n"

    return ITEM.sub(shown, markdown)
