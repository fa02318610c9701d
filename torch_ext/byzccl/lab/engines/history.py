# SPDX-License-Identifier: MIT
"""Records whose vectors each node used in each step, so that asynchronous runs can be replayed."""

from __future__ import annotations

from collections.abc import Iterable

from byzccl.lab.outcome import HeardBy
from byzccl.lab.systems.gossip import ROUNDS
from byzccl.lab.systems.requests import Kind


def key_of(node: int, kind: Kind) -> str:
    return f"{node}/{kind.name.lower()}"


class History:
    """For each step, a map from "node/kind" to the senders whose vectors the node used.

    The key of an agreement round ends in the round's number: "node/agreement/2".
    """

    def __init__(self, steps: int, record: Iterable[HeardBy] = ()) -> None:
        self.steps: list[HeardBy] = [dict(heard) for heard in record]
        self.steps += [{} for _ in range(steps - len(self.steps))]

    def add(self, node: int, kind: Kind, step: int, nodes: Iterable[int]) -> None:
        place, key = _place(node, kind, step)
        self.steps[place][key] = sorted({*self.steps[place].get(key, ()), *nodes})

    def of(self, node: int, kind: Kind, step: int) -> tuple[int, ...] | None:
        """The senders that the node used; None if it did not get that far in the step."""
        place, key = _place(node, kind, step)
        found = self.steps[place].get(key)
        return None if found is None else tuple(found)

    def next_step(self, node: int, kind: Kind, step: int) -> int | None:
        """The next step in which the node used vectors of this kind, in that kind's numbering."""
        place, _ = _place(node, kind, step)
        for later in range(place + 1, len(self.steps)):
            if any(key == key_of(node, kind) or key.startswith(key_of(node, kind) + "/")
                   for key in self.steps[later]):  # fmt: skip
                return later * _rounds(kind)
        return None


def _rounds(kind: Kind) -> int:
    return ROUNDS if kind in (Kind.AGREEMENT, Kind.SEEN_AGREEMENT) else 1


def _place(node: int, kind: Kind, step: int) -> tuple[int, str]:
    if _rounds(kind) == 1:
        return step, key_of(node, kind)
    return step // ROUNDS, f"{key_of(node, kind)}/{step % ROUNDS}"
