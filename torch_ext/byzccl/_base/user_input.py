# SPDX-License-Identifier: MIT
"""Reads paths, files and text that users supply."""

from __future__ import annotations

import codecs
import gzip
import os
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, cast

from byzccl._base.input_limits import MAX_TEXT_BYTES, MIB

_MAX_MESSAGE = 1000
_GZIP = b"\x1f\x8b"
_UTF16 = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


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
    """Opens a file or a pipe for reading, and decompresses it on the fly if it is gzip.

    Raises OSError, and ValueError for a damaged gzip file.
    """
    with path.open("rb") as file:
        if path.suffix != ".gz" and not file.peek(2).startswith(_GZIP):
            yield file
            return
        try:
            with gzip.GzipFile(fileobj=file) as unpacked:
                yield cast(BinaryIO, unpacked)
        except (EOFError, gzip.BadGzipFile, zlib.error) as error:
            raise ValueError(f"{path} is not a whole gzip file: {error}") from None


def read_text(path: Path, most: int = MAX_TEXT_BYTES) -> str:
    """Reads a whole text file, without a byte order mark and with "\\n" for every line end.

    Raises OSError, and ValueError if it has more than `most` bytes or is neither UTF-8 nor UTF-16.
    """
    with open_bytes(path) as file:
        return _text(file, path, most)


def read_at_most(file: BinaryIO, count: int) -> bytearray:
    """Reads up to `count` bytes. Unlike file.read(count), it allocates only what it reads."""
    content = bytearray()
    while piece := file.read(min(MIB, count - len(content))):
        content += piece
    return content


def _text(file: BinaryIO, path: Path, most: int) -> str:
    content = read_at_most(file, most + 1)
    if len(content) > most:
        raise ValueError(f"{path} is larger than the limit of {most // MIB} MiB")
    try:
        text = content.decode("utf-16" if content.startswith(_UTF16) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"{path}, line {line}: this is not UTF-8; save it as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")
