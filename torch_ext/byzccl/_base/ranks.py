# SPDX-License-Identifier: MIT
"""The processes that check each other."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from byzccl import _C
from byzccl._base.machine import Machine


def listed(ranks: Collection[int]) -> str:
    """Names ranks of which only the numbers are known."""
    shown = ", ".join(map(str, sorted(ranks)[:8])) + f" and {len(ranks) - 8} more" * (
        len(ranks) > 8
    )
    return f"rank{'s' * (len(ranks) > 1)} {shown}"


class Ranks(NamedTuple):
    """The processes that check each other. A rank is an index into these."""

    machines: Sequence[Machine]
    job_ranks: Sequence[int]
    own: int
    lowest: Callable[[], int] = lambda: 0
    """Returns the lowest rank that is not lost."""
    per_row: int = 1
    """How many ranks share a vote, and thus a row of the run log."""
    subgroups: int = 1
    """Row r is in the subgroup r % subgroups, and only that one sees its outliers."""

    def speaks(self) -> bool:
        """Returns whether this process warns and writes files for all."""
        return self.own == self.lowest()

    def speaks_for_subgroup(self) -> bool:
        """Returns whether this is the first process of a subgroup in which none speaks()."""
        return self.own % self.per_row == 0 and 0 < self.own // self.per_row < self.subgroups

    def name(self, ranks: Sequence[int]) -> str:
        return _C.name_ranks(self, list(ranks))

    def row_of(self, job_rank: int | None) -> int | None:
        """Returns None for a process that is not one of these."""
        if job_rank not in self.job_ranks:
            return None
        return self.job_ranks.index(job_rank) // self.per_row
