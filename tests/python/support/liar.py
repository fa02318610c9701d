# SPDX-License-Identifier: MIT
"""A scriptable malicious rank that implements the protocol of csrc/collective/."""

import contextlib
import struct
from datetime import timedelta
from typing import Any
from unittest import mock

import torch

import byzccl
import byzccl._collectives.communicator

PAYLOAD, HEADERS, ECHOES, ACCOUNTS, DIGESTS = range(5)
PIECE = 1 << 20
FRAME = struct.Struct("<IB3xiiQQiiQQQ")
MAGIC, SEAL = 0x5246425A, b"ZBCLSEAL"
LAYOUT = struct.Struct("<IIqqqqQQQQiiiBBBBBB6s32s32s192s144sQ8s")
# fmt: off
NAMES = [
    "magic", "version", "step", "index", "count", "chunk", "previous", "weight", "weight_cap",
    "audit_rate", "rank", "size", "root", "message", "algorithm", "operation", "dtype", "refused",
    "last", "zero", "ignored", "kind", "rule", "reason", "nonce", "place",
]
# fmt: on
HEADER_BYTES = LAYOUT.size

Header = dict[str, Any]


def parse(data: bytes) -> Header:
    return dict(zip(NAMES, LAYOUT.unpack(data), strict=True))


def pack(header: Header) -> bytes:
    return LAYOUT.pack(*(header[name] for name in NAMES))


class _Backend:
    """Replaces the core: it keeps the connected Gloo backend and starts no threads."""

    def __init__(self, met: tuple[Any, ...], *_: Any) -> None:
        self.gloo = met[0]


class Liar:
    """One rank's endpoint, which sends messages with or without the library's framing."""

    def __init__(self, timeout: timedelta) -> None:
        with mock.patch.object(byzccl._collectives.communicator._C, "Communicator", _Backend):
            self.communicator = byzccl.Communicator(timeout=timeout)
        self.gloo = self.communicator._core.gloo
        self.rank, self.n = self.communicator.rank, self.communicator.size
        self.peers = [peer for peer in range(self.n) if peer != self.rank]
        self._sent: dict[tuple[int, int], int] = {}
        self._received: dict[tuple[int, int], int] = {}
        self._kept: list[Any] = []

    @staticmethod
    def _next(counts: dict[tuple[int, int], int], peer: int, channel: int) -> int:
        number = counts.get((peer, channel), 0)
        counts[peer, channel] = number + 1
        return number

    def send_raw(self, peer: int, data: bytes, channel: int, tag: int | None = None) -> None:
        """Sends unframed bytes in place of the channel's next piece."""
        if tag is None:
            tag = (channel << 28) + self._next(self._sent, peer, channel)
        whole = torch.frombuffer(bytearray(data), dtype=torch.uint8) if data else torch.empty(0)
        tensor = whole.to(torch.uint8)
        with contextlib.suppress(RuntimeError):  # the peer may have gone
            self._kept.append((tensor, self.gloo.send([tensor], peer, tag)))

    def send(self, peer: int, data: bytes, channel: int, **lies: int) -> None:
        """Sends a whole message. `lies` override its frame's fields, which closing() lists."""
        for at in range(0, len(data) - PIECE + 1, PIECE):
            self.send_raw(peer, data[at : at + PIECE], channel)
        self.send_raw(peer, self.closing(peer, data, channel, **lies), channel)

    def closing(self, peer: int, data: bytes, channel: int, **lies: int) -> bytes:
        """Returns the message's closing piece, regardless of which pieces were sent before."""
        pieces = len(data) // PIECE
        number = self._sent.get((peer, channel), 0)
        said = {"from": self.rank, "to": peer, "number": number, "bytes": len(data)}
        said |= dict.fromkeys(["process", "descriptor", "token", "block", "shared"], 0) | lies
        frame = FRAME.pack(MAGIC, channel, *said.values())
        tails = b"".join(data[(p + 1) * PIECE - 16 : (p + 1) * PIECE] for p in range(pieces))
        return frame + data[pieces * PIECE :] + tails + SEAL

    def await_last_send(self) -> None:
        self._kept[-1][1].wait(timedelta(seconds=10))

    def send_all(self, data: bytes, channel: int) -> None:
        for peer in self.peers:
            self.send(peer, data, channel)

    def send_raw_all(self, data: bytes, channel: int) -> None:
        for peer in self.peers:
            self.send_raw(peer, data, channel)

    def _receive_piece(self, peer: int, size: int, channel: int) -> bytes:
        tag = (channel << 28) + self._next(self._received, peer, channel)
        tensor = torch.zeros(size, dtype=torch.uint8)
        work = self.gloo.recv([tensor], peer, tag)
        self._kept.append((tensor, work))
        work.wait(timedelta(seconds=10))
        return bytes(tensor.numpy())

    def receive(self, peer: int, size: int, channel: int) -> bytes:
        pieces = size // PIECE
        data = b"".join(self._receive_piece(peer, PIECE, channel) for _ in range(pieces))
        rest = size % PIECE
        closing = self._receive_piece(peer, FRAME.size + rest + 16 * pieces + len(SEAL), channel)
        return data + closing[FRAME.size : FRAME.size + rest]

    def headers(self) -> dict[int, Header]:
        return {peer: parse(self.receive(peer, HEADER_BYTES, HEADERS)) for peer in self.peers}

    def header(self) -> Header:
        """Receives the peers' headers and returns the one that an honest rank would send."""
        return next(iter(self.headers().values())) | {"rank": self.rank}

    def tell_all(self, header: Header) -> None:
        self.send_all(pack(header), HEADERS)

    def take_echoes(self) -> None:
        for peer in self.peers:
            self.receive(peer, self.n, ECHOES)

    def account(self, mine: Header, got: dict[int, Header]) -> list[bytes]:
        """Returns an honest rank's account: its own header and those that it received."""
        return [pack(mine if rank == self.rank else got[rank]) for rank in range(self.n)]

    def give(self, peer: int, account: list[bytes]) -> None:
        """Sends the account's echo, followed by the account itself if the echo contains a 1."""
        mine = parse(account[self.rank])
        echo = bytes(account[r] != pack(mine | {"rank": r}) for r in range(self.n))
        self.send(peer, echo, ECHOES)
        if any(echo):
            self.send(peer, b"".join(account), ACCOUNTS)
