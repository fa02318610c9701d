# SPDX-License-Identifier: MIT
"""The bytes that an all_reduce sends: measured by the operating system, and as documented."""

from __future__ import annotations

import contextlib
import math
import os
import re
import socket
import struct
from pathlib import Path

from byzccl import _C

PAGES = Path(__file__).parents[2] / "docs" / "internals"
_TCP_INFO = struct.Struct("128xQ")
"""Linux's struct tcp_info, up to tcpi_bytes_received."""
_SEGMENT = 4 << 20
"""The bytes of a vector that a ring forwards as one segment."""


def received() -> int:
    """Returns the payload bytes that this process's open TCP connections have received so far.

    The received count is exact once a call has ended. Sent bytes may still await their ACK, or
    count twice after a retransmission.
    """
    total = 0
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as connection:
                    info = connection.getsockopt(socket.SOL_TCP, socket.TCP_INFO, _TCP_INFO.size)
                total += _TCP_INFO.unpack(info)[0]
    return total


def _row(page: str, heading: str, words: str) -> list[str]:
    """Returns the cells of the first table row after `heading` that contains `words`."""
    lines = (PAGES / page).read_text(encoding="utf-8").split(heading, 1)[1].splitlines()
    row = next(line for line in lines if line.startswith("|") and words in line)
    return [cell.strip() for cell in row.strip("|").split("|")]


def promised(n: int, d: int, rule: str, algorithm: str, integrity: str) -> float:
    """Returns the mean bytes that a rank sends for one bucket of d float32, without an audit.

    The formulas are read from the documentation, so the documented formulas are the tested ones.
    """
    core = _C.Rule(rule)
    distances, columns = core.plan(n)
    sharded = algorithm == "sharded"
    steps = [1, 2, 3, 9, *[6] * distances] if sharded else [1, 2, 3, 5]
    rows = [_row("collectives.md", f"**`{algorithm}`**:", f"| {step}. ") for step in steps]
    terms = [row[-1].split(" for ")[0] for row in rows]
    if sharded and columns:
        terms.append("8 (n-1)")  # the count of NaN columns, which the tables omit

    checks = ["`checked`"] * (integrity != "none")
    if sharded and integrity == "audited":
        checks += ["the draw", *["witnesses"] * (not columns and not core.needs_previous(n))]
    rows = [_row("integrity_protocol.md", "## Bytes that checks add", words) for words in checks]
    terms += [row[2 if sharded else 3] for row in rows]

    segments = math.ceil(n / max(1, _SEGMENT * n // (4 * d)))
    m = 1 + distances + columns if sharded else segments
    values = {"n": n, "d": d, "s": 4, "P": n * (n - 1) // 2, "A": 1, "m": m, "g": distances}
    text = re.sub(r"(?<=[\w)]) (?=[\w(])", " * ", " + ".join(terms))
    return float(eval(text, {"__builtins__": {}}, values))
