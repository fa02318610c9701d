# SPDX-License-Identifier: MIT
"""A hook of MkDocs: the site's messages.md lists all messages of the built package."""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from mkdocs.structure.pages import Page

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "torch_ext"))

from byzccl._messages import SECTIONS, Message, Repeat

REPEATS: dict[int, str] = {Repeat.ONCE: "once", Repeat.TENFOLD: "the 1st, 10th, 100th, ... time"}


def item(label: str, text: str) -> str:
    text = re.sub(r"\{(\w+)[^}]*\}", lambda found: f"`{found[1].upper()}`", text)
    text = text.replace("``", "` `").replace("*", r"\*")
    return f"- **{label}:** {text}."


def entry(code: str, message: Message) -> Iterator[str]:
    yield f"\n### {code}\n"
    facts = [logging.getLevelName(message.level)]
    facts += [f"logged {REPEATS[message.repeat]}"] if message.repeat != Repeat.ALWAYS else []
    facts += [f"event `{message.event}`"] * bool(message.event)
    facts += [f"**alarm:** {message.alarm}"] * bool(message.alarm)
    yield "; ".join(facts) + "\n"
    parts = {"Seen": message.seen, "Action taken": message.action, "What to do": message.advice}
    for label, texts in parts.items():
        for k, text in enumerate([texts] if isinstance(texts, str) else texts.values()):
            if text:
                yield item("Or" if k else label, text)


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    if page.file.name != "messages":
        return markdown
    lines = [markdown]
    for title, messages in SECTIONS.items():
        lines.append(f"\n## {title}")
        lines += (line for pair in messages.items() for line in entry(*pair))
    return "\n".join(lines) + "\n"
