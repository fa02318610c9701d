# SPDX-License-Identifier: MIT
"""A hook of MkDocs: a block of code that quotes a file gets that file's path as its title.

The pages put the path after the block's language. GitHub ignores it there, but MkDocs would not
recognize such a block, and would show the text after it as code.
"""

import re


def on_page_markdown(markdown: str, **_: object) -> str:
    return re.sub(r"^(```\w+) +(\S+)$", r'\1 title="\2"', markdown, flags=re.MULTILINE)
