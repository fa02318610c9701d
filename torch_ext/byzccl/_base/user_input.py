# SPDX-License-Identifier: MIT
"""Reads paths, files and text that users supply."""

from __future__ import annotations

import gzip
import io
import os
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, cast

from byzccl._base.input_limits import MAX_TEXT_BYTES, MIB

_MAX_MESSAGE = 1000


def user_path(text: str | os.PathLike[str]) -> Path:
    """Expands a leading ~, which the shell does not do in --out=~/x or inside a file."""
    return Path(os.path.expanduser(text))


def create_file(path: Path) -> None:
    """Creates an empty file and its folder, unless they exist. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.open("ab").close()


def printable(text: str) -> str:
    """Escapes the characters that a terminal would interpret or hide, such as \\x1b."""
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def error_line(error: BaseException) -> str:
    """Returns the message as one short, printable line, even if it quotes arbitrary input."""
    text = " ".join(line.strip() for line in str(error).strip().split("\n"))
    if len(text) > _MAX_MESSAGE:  # the cause is at its start or its end
        text = f"{text[: _MAX_MESSAGE // 2]} ... {text[-_MAX_MESSAGE // 2 :]}"
    return printable(text)


@contextmanager
def open_bytes(path: Path) -> Iterator[BinaryIO]:
    """Opens a file or a pipe for reading, and decompresses it if its name ends in .gz.

    Raises OSError, and ValueError for a damaged gzip file.
    """
    try:
        with gzip.open(path) if path.suffix == ".gz" else path.open("rb") as file:
            yield cast(BinaryIO, file)
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise ValueError(f"{path} is not a whole gzip file: {error}") from None


def read_text(path: Path, most: int = MAX_TEXT_BYTES) -> str:
    """Reads a whole text file, without a byte order mark and with "\\n" for every line end.

    Raises OSError, and ValueError if it has more than `most` bytes or is not UTF-8.
    """
    with open_bytes(path) as file:
        content = read_at_most(file, most + 1)
    if len(content) > most:
        raise ValueError(f"{path} is larger than the limit of {most // MIB} MiB")
    try:
        return io.TextIOWrapper(io.BytesIO(content), "utf-8-sig").read()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"{path}, line {line}: this is not UTF-8; save it as UTF-8") from None


def read_at_most(file: BinaryIO, count: int) -> bytearray:
    """Reads up to `count` bytes. Unlike file.read(count), it allocates only what it reads."""
    content = bytearray()
    while piece := file.read(min(MIB, count - len(content))):
        content += piece
    return content
