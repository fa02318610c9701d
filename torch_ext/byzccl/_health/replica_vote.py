# SPDX-License-Identifier: MIT
"""Tells a damaged replica from tensors that differ by design, given each rank's checksums."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple


class Key(NamedTuple):
    """Names a parameter, or a tensor of an optimizer's state for it."""

    parameter: str
    state: str
    size: int
    """In bytes."""

    def __str__(self) -> str:
        own = f"the parameter {self.parameter}"
        return f"{self.state} of {own}" if self.state else own


Checksums = Mapping[Key, str]
Writes = Mapping[str, int | None]
"""How often the program has changed each parameter in place since the replicas last agreed on it.
None if no optimizer trains it."""


def is_intended(own: int | None, usual: int | None) -> bool:
    """Returns whether a rank's count of writes explains why its parameter differs from most.

    A fault changes values, but adds no operation. A skipped step is taken for an accident. So is a
    single statement, such as `x[0] += 1` in a drill, which writes twice.
    """
    return own is None or usual is None or own - usual > 2


class Vote:
    """Compares the replicas of the same parameters, check after check.

    A fault strikes few ranks. A tensor on which no majority has agreed even once, as under local
    SGD, is each rank's own from then on. So is one that only some ranks have, as under ZeRO.
    """

    def __init__(self) -> None:
        self._own: set[tuple[str, str]] = set()

    def is_shared(self, key: Key) -> bool:
        return self._own.isdisjoint([key[:2], (key.parameter, "")])

    def damaged(
        self, table: Mapping[int, Checksums], faulty: Collection[int]
    ) -> dict[int, list[Key]]:
        """Returns the tensors in which each rank differs from most. `faulty` ranks have no vote."""
        voters = {rank for rank in table if rank not in faulty}
        odd: dict[Key, set[int]] = {}
        distinct = {id(own): own for own in table.values()}.values()  # Equal ranks share an entry.
        keys = dict.fromkeys(key for own in distinct for key in own)
        for key in filter(self.is_shared, keys) if voters else ():
            if len({own.get(key) for own in distinct}) == 1:
                continue
            usual, count = Counter(table[rank].get(key) for rank in voters).most_common(1)[0]
            if 2 * count <= len(voters) or any(key not in own for own in distinct):
                self._own.add(key[:2])
            else:
                odd[key] = {rank for rank, own in table.items() if own[key] != usual}
        names = {key.parameter for key in keys}
        if 2 * sum((name, "") in self._own for name in names) > len(names):
            self._own.update((name, "") for name in names)  # The ranks take steps of their own.
        odd = {key: ranks for key, ranks in odd.items() if self.is_shared(key)}
        # Each rank may change other tensors, such as the experts that its batch has used.
        if 2 * len(voters.difference(*odd.values())) <= len(voters):
            self._own.update(key[:2] for key, ranks in odd.items() if ranks & voters)
        found = {r: [key for key in odd if r in odd[key] and self.is_shared(key)] for r in table}
        return {rank: keys for rank, keys in found.items() if keys}
