# SPDX-License-Identifier: MIT
"""The pages of the documentation, and their parts."""

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PAGES = [ROOT / name for name in ("README.md", "CONTRIBUTING.md", "SECURITY.md", "tests/README.md")]
PAGES += [*sorted((ROOT / "benchmarks").rglob("README.md")), ROOT / "tests/emulators/README.md"]
PAGES += sorted((ROOT / "docs").rglob("*.md"))
FOLDERS = ("csrc", "kernels", "include", "torch_ext", "tests", "benchmarks", "docs", "cmake", ".ci")
FENCE = re.compile(r"^( *)```(\w*)[^\n]*\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)

each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def blocks(text: str, *languages: str) -> list[str]:
    """Returns the fenced blocks, restricted to `languages` if any are given."""
    return [body for _, kind, body in FENCE.findall(text) if not languages or kind in languages]


def prose(text: str) -> str:
    """The page without fenced blocks, and without what benchmarks/report writes."""
    return FENCE.sub("", re.sub(r"<!-- begin: .*?<!-- end: .*?-->", "", text, flags=re.DOTALL))


def spans(text: str) -> list[str]:
    """The texts in backticks, on one line each."""
    return [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", prose(text))]


@cache
def sources(*folders: str) -> str:
    """All text below these folders, for symbols that only a compiler could resolve."""
    endings = {".h", ".hpp", ".cpp", ".cu", ".cuh", ".cmake", ".txt", ".in", ".py"}
    files = (path for folder in folders for path in (ROOT / folder).rglob("*"))
    return "\n".join(path.read_text() for path in files if path.suffix in endings)
