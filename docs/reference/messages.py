# SPDX-License-Identifier: MIT
"""Writes the sections of messages.md from the table of messages."""

from __future__ import annotations

import logging
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

from byzccl._messages import SECTIONS, Message, Repeat

PAGE = Path(__file__).with_suffix(".md")
MARK = "<!-- `python docs/reference/messages.py` writes the rest of this page. -->\n"
REPEATS: dict[int, str] = {Repeat.ONCE: "once", Repeat.TENFOLD: "the 1st, 10th, 100th, ... time"}


def item(label: str, text: str) -> str:
    text = re.sub(r"\{(\w+)[^}]*\}", lambda found: f"`{found[1].upper()}`", text)
    text = text.replace("``", "` `").replace("*", r"\*")
    # A span of code must stay in one line.
    text = re.sub(r"`[^`]+`", lambda found: found[0].replace(" ", "\0"), f"- **{label}:** {text}.")
    filled = textwrap.fill(text, 118, subsequent_indent="  ", break_on_hyphens=False)
    return filled.replace("\0", " ")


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


def updated_page() -> str:
    lines = []
    for title, messages in SECTIONS.items():
        lines.append(f"\n## {title}")
        lines += (line for pair in messages.items() for line in entry(*pair))
    return PAGE.read_text().partition(MARK)[0] + MARK + "\n".join(lines) + "\n"


if __name__ == "__main__":
    PAGE.write_text(updated_page())
