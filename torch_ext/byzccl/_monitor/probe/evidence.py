# SPDX-License-Identifier: MIT
"""Adds up a rank's wrong results over many probes, until they confirm a faulty device."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

from byzccl._base.verdict import Diagnosis

_CHANCE = 1e-6
"""The probability that noise on all ranks makes one rank stand out often enough."""
_FADING = 0.1
"""A pass in which a rank does not stand out takes back this much of one in which it did."""


class Evidence:
    """One wrong result is "transient", and a second one, on another batch, is "device".

    If noise may have caused them, it takes more, and they must all be of the same rank.
    """

    def __init__(self, ranks: int) -> None:
        self._needed = max(4, 1 + math.ceil(math.log(_CHANCE) / -math.log(max(ranks, 2))))
        self._clear: Counter[int] = Counter()
        self._unclear: dict[int, float] = {}
        self.confirmed: dict[int, Diagnosis] = {}

    def add(
        self, findings: Mapping[int, Diagnosis], errors: Mapping[int, bool]
    ) -> dict[int, Diagnosis]:
        """Takes the Result for one batch. Returns the findings on its wrong ranks."""
        self._unclear = {
            rank: score if rank in errors else score - _FADING
            for rank, score in self._unclear.items()
            if rank in errors or (not errors and score > _FADING)
        }
        found = {}
        for rank, is_clear in errors.items():
            self._clear[rank] += is_clear
            self._unclear[rank] = self._unclear.get(rank, 0) + 1
            _, reason, parameter, *_ = findings[rank]
            if self._clear[rank] >= 2 or self._unclear[rank] >= self._needed:
                found[rank] = self.confirmed[rank] = Diagnosis("device", reason, parameter)
            elif is_clear:
                found[rank] = Diagnosis("transient", f"{reason}, but only once", parameter)
            else:
                reason += ", which the noise of all ranks may explain"
                found[rank] = Diagnosis("inconclusive", reason, parameter, is_quiet=True)
        return found

    def forget(self, rank: int) -> None:
        for record in (self._clear, self._unclear, self.confirmed):
            record.pop(rank, None)
