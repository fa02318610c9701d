# SPDX-License-Identifier: MIT
"""Lets one rank read the checksums of a large job, so that the store's load grows linearly."""

from __future__ import annotations

import base64
import json
import re
import time
import zlib
from collections.abc import Callable

from byzccl import _C
from byzccl._distributed import store_meeting
from byzccl.errors import Error

_HASH = re.compile("(#[0-9a-f]{16})")
_FAILED = "!"
"""Base64 lacks this character, so it marks an answer that is the text of an error."""


def keys_of(prefix: str) -> list[str]:
    return [f"{prefix}/reader", f"{prefix}/answer"]


def read_once(store: _C.TimedStore, prefix: str, rank: int, read: Callable[[], str]) -> str:
    """Returns the text that `read` gives on the first rank to ask. No rank waits for a later one.

    Each hash in it is replaced by another, and equal ones stay equal. Raises Error and ValueError.
    """
    reader, answer = keys_of(prefix)
    text = f"{_FAILED}the rank that reads them has not answered"
    if store.put_first(reader, str(rank)) == str(rank):
        try:
            text = _compress(read())
        except Error as error:
            text = f"{_FAILED}{error}"
    else:
        deadline, pause = time.monotonic() + store_meeting.PATIENCE, 0.01
        while not store.has([answer]) and time.monotonic() < deadline:
            time.sleep(pause)
            pause = min(2 * pause, 0.5)
    text = store.put_first(answer, text)  # If one rank has given up, all do.
    if text.startswith(_FAILED):
        raise Error(text.removeprefix(_FAILED))
    return _decompress(text)


def _compress(text: str) -> str:
    """Hashes are incompressible, but only the distance to their previous occurrence matters."""
    previous: dict[str, int] = {}
    items: list[int | str] = []
    for index, piece in enumerate(_HASH.split(text)):
        distance = index - previous.get(piece, index)
        items.append(distance if distance or index % 2 else piece)
        previous[piece] = index
    return base64.b64encode(zlib.compress(json.dumps(items).encode())).decode()


def _decompress(text: str) -> str:
    pieces: list[str] = []
    try:
        for index, item in enumerate(json.loads(zlib.decompress(base64.b64decode(text)))):
            if isinstance(item, str):
                pieces.append(item)
            else:
                pieces.append(pieces[-item] if item else f"#{index:016x}")
    except (zlib.error, IndexError, TypeError) as error:
        raise ValueError(error) from None
    return "".join(pieces)
