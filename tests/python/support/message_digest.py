# SPDX-License-Identifier: MIT
"""A pure-Python reference for the message checksum defined in csrc/integrity/digest.hpp."""

import struct

PRIME = 2**61 - 1
WORD = 2**64 - 1
HALF = 2**32 - 1
CHUNK = 1024


class _SplitMix64:
    def __init__(self, seed: int) -> None:
        self.state = seed

    def next(self) -> int:
        self.state = (self.state + 0x9E3779B97F4A7C15) & WORD
        z = self.state
        z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9 & WORD
        z = (z ^ z >> 27) * 0x94D049BB133111EB & WORD
        return z ^ z >> 31


def _sum(words: tuple[int, ...], keys: list[int]) -> int:
    total = 0
    for word, key in zip(words, keys, strict=False):
        total += ((word + key) & HALF) * (((word >> 32) + (key >> 32)) & HALF)
    return total & WORD


class Digester:
    def __init__(self, seed: int) -> None:
        random = _SplitMix64(seed)
        self.points = [random.next() % PRIME for _ in range(2)]
        self.keys = [[random.next() for _ in range(CHUNK // 8)] for _ in range(4)]

    def __call__(self, number: int, data: bytes) -> bytes:
        lanes = [number % PRIME] * 2
        for at in range(0, len(data), CHUNK):
            chunk = data[at : at + CHUNK]
            chunk += bytes(-len(chunk) % 64)
            words = struct.unpack(f"<{len(chunk) // 8}Q", chunk)
            for k, keys in enumerate(self.keys):
                total = _sum(words, keys)
                for half in (total >> 32, total & HALF):
                    lanes[k // 2] = (lanes[k // 2] * self.points[k // 2] + half) % PRIME
        ends = [
            (lane * point + len(data)) * point % PRIME
            for lane, point in zip(lanes, self.points, strict=True)
        ]
        return struct.pack("<2Q", *ends)
