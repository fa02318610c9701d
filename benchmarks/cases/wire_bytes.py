# SPDX-License-Identifier: MIT
"""The bytes that an all_reduce sends: measured by the operating system, and by formula."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import struct

from byzccl import _C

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


def promised(n: int, d: int, rule: str, algorithm: str, integrity: str) -> float:
    """Returns the mean bytes that a rank sends for one bucket of d float32, without an audit."""
    core = _C.Rule(rule)
    distances, columns = core.plan(n)
    peers, vector = n - 1, 4 * d
    agreement = 512 + n  # a header and its echo

    if algorithm == "ring":
        sent: float = (2 * agreement + vector) * peers
        if integrity != "none":
            segments = math.ceil(n / max(1, _SEGMENT * n // vector))
            sent += (41 * segments + 32 * n + 104) * peers
        return sent

    sums, nan_count = 8 * (n * peers // 2) * distances, 8 * columns
    sent = (agreement + sums + nan_count) * peers + 2 * vector * peers / n
    if integrity != "none":  # checksums, receipts and the comparison of the results
        messages = 1 + distances + columns
        sent += (32 * (messages + n) + 88 + 16 * distances * (n + 1)) * peers
    if integrity == "audited":
        sent += 40 * peers  # the draw
        if not columns and not core.needs_previous(n):  # the witnesses
            sent += 32 * peers + 8 * (1 - distances) * (n - 2)
    return sent
