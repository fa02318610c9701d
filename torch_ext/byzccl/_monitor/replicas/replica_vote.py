# SPDX-License-Identifier: MIT
"""The reports and the outcome of the vote on replicas, which torch_ext/csrc/replicas/ holds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from byzccl import _C


class Row(NamedTuple):
    """What a rank reports about one parameter."""

    name: str
    size: int
    checksum: int
    gradient: int
    """The checksum of its gradient, or 0."""
    sketch: Sequence[float]
    state: Mapping[str, int]
    """The checksums of the tensors that optimizers keep for it."""
    writes: int | None
    """The in-place operations since the replicas last agreed on it. None if it is not trained."""
    origin: int
    """It is equal on replicas that have once had the same values, and loaded no others since."""
    is_master: bool = False
    """Whether only its shape says that it has replicas."""


class Report(NamedTuple):
    rows: Mapping[str, Row]
    position: int
    """It is equal on ranks that have taken the same steps."""
    agreements: int | None
    """Under Join, the checks since the last restart in which this replica equalled most."""
    copies: Sequence[int] = ()
    """The higher ranks that have reported the same. Only the merging rank fills this in."""
    ruined: str = ""
    """The name of a running statistic with a value that no data explain."""


@dataclass
class Outcome:
    """What all ranks learn from a check. Parameters appear by the keys of their rows."""

    nonce: str = ""
    """It tells the store's keys of this check from those of any other, also of an earlier run."""
    groups: int = 0
    """The number of different sets of ranks that were compared."""
    ranks: int = 0
    findings: list[Sequence[Any]] = field(default_factory=list)
    """Each has a kind ("damaged", "differs", "tie" or "rounding"), groups of ranks and a place."""
    repairs: list[tuple[list[int], list[tuple[int, list[str]]]]] = field(default_factory=list)
    """Each has some ranks with the right values, and the parameters that other ranks get."""
    unequal: dict[str, bool] = field(default_factory=dict)
    """For each parameter that differs, whether it does so beyond rounding."""
    split: list[str] = field(default_factory=list)
    """No majority agrees on these."""
    own_state: dict[str, list[str]] = field(default_factory=dict)
    """The state that differs although its parameter is equal. "" is a rank's own master weight."""
    alone: list[str] = field(default_factory=list)
    """The names of the parameters that have changed, and have stayed equal on no two ranks."""
    is_partial: bool = False
    """Whether some rank holds tensors that are compared with no replica."""
    is_in_pass: bool = False
    """Whether the parameters were read in a forward pass, and can be read after an update."""
    is_broad: bool = False
    """Whether a damaged replica is to get several parameters, and at least half of its own."""


def groups_of(values: Mapping[int, Hashable]) -> list[list[int]]:
    """Returns the ranks with equal values, the largest group first."""
    groups = defaultdict[Hashable, list[int]](list)
    for rank, value in values.items():
        groups[value].append(rank)
    return sorted(groups.values(), key=len, reverse=True)


def by_parameter(reports: Mapping[int, Report]) -> dict[str, dict[int, Row]]:
    table = defaultdict[str, dict[int, Row]](dict)
    for rank, report in reports.items():
        for key, row in report.rows.items():
            table[key][rank] = row
    return table


class Vote:
    """Finds what differs, and what of that may be overwritten. It is the same on all ranks."""

    def __init__(self) -> None:
        self.last = Outcome()
        self._core = _C.ReplicaVote()

    def remember(self, outcome: Outcome) -> None:
        self.last = outcome
        self._core.remember(outcome.unequal, set(outcome.split))

    def judge(self, reports: Mapping[int, Report], faulty: Collection[int], out: Outcome) -> None:
        """Adds the result for one group of replicas to `out`. The `faulty` ranks have no vote."""
        found = self._core.judge(dict(reports), set(faulty), out.unequal)
        findings, repairs, out.unequal, split, own_state, is_broad = found
        out.is_broad |= is_broad
        out.findings += findings
        out.repairs += repairs
        out.split = sorted(split.union(out.split))
        for key, names in own_state.items():
            out.own_state[key] = sorted(names.union(out.own_state.get(key, ())))
