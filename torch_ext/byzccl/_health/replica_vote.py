# SPDX-License-Identifier: MIT
"""Judges the replicas of the same parameters by their checksums."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from byzccl._health.rounding import is_rounding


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


class Report(NamedTuple):
    rows: Mapping[str, Row]
    position: int
    """It is equal on ranks that have taken the same steps."""
    agreements: int | None
    """Under Join, the checks since the last restart in which this replica equalled most."""


@dataclass
class Outcome:
    """What all ranks learn from a check. Parameters appear by the keys of their rows."""

    nonce: str = ""
    """It tells the store's keys of this check from those of any other, also of an earlier run."""
    groups: int = 0
    """The number of different sets of ranks that were compared."""
    ranks: int = 0
    findings: list[tuple[str, list[list[int]], str]] = field(default_factory=list)
    """Each has a kind ("damaged", "differs", "tie" or "rounding"), groups of ranks and a place."""
    repairs: list[tuple[list[int], list[tuple[int, list[str]]]]] = field(default_factory=list)
    """Each has some ranks with the right values, and the parameters that other ranks get."""
    unequal: dict[str, bool] = field(default_factory=dict)
    """For each parameter that differs, whether it does so beyond rounding."""
    split: list[str] = field(default_factory=list)
    """No majority agrees on these."""
    own_state: dict[str, list[str]] = field(default_factory=dict)
    """The state that differs although its parameter is equal."""
    alone: list[str] = field(default_factory=list)
    """The names of the parameters that have changed, and have stayed equal on no two ranks."""
    is_partial: bool = False
    """Whether some rank holds tensors that are compared with no replica."""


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
        self._split: set[str] = set()
        self._is_settled = True
        """Whether all replicas have been equal since a parameter last had no majority."""

    def remember(self, outcome: Outcome) -> None:
        self.last = outcome
        self._split.update(outcome.split)
        self._is_settled = not outcome.unequal or (self._is_settled and not outcome.split)

    def judge(self, reports: Mapping[int, Report], faulty: Collection[int], out: Outcome) -> None:
        """Adds the result for one group of replicas to `out`. The `faulty` ranks have no vote."""
        positions = {rank: each.position for rank, each in reports.items()}
        voters = groups_of({k: x for k, x in positions.items() if k not in faulty} or positions)[0]
        table, split = by_parameter(reports), set[str]()
        odd = defaultdict[int, dict[str, bool]](dict)  # As Outcome.unequal, for each rank.
        for key, rows in table.items():
            first, *others = rows.values()
            if all(row.checksum == first.checksum for row in others):
                if names := {
                    k for row in others for k, _ in row.state.items() ^ first.state.items()
                }:
                    out.own_state[key] = sorted(names.union(out.own_state.get(key, ())))
                continue
            votes = {k: rows[k].checksum for k in [k for k in voters if k in rows] or rows}
            most = groups_of(votes)[0]
            usual = rows[most[0]]
            far = {
                rank: not is_rounding(row.sketch, usual.sketch)
                for rank, row in rows.items()
                if row.checksum != usual.checksum
            }
            out.unequal[key] = out.unequal.get(key, False) or any(far.values())
            # A replica within rounding breaks a tie against one beyond it.
            if 2 * len(most) + (len({far[k] for k in far.keys() & votes}) > 1) <= len(votes):
                split.add(key)
            for rank, is_far in far.items():
                odd[rank][key] = is_far

        def find(kind: str, groups: list[list[int]], keys: Sequence[str]) -> None:
            if keys:
                name, more = next(iter(table[keys[0]].values())).name, len(keys) - 1
                out.findings.append((kind, groups, name + f" and {more} more" * bool(more)))

        unequal = {key for keys in odd.values() for key in keys}
        if split or not self._is_settled:
            split |= unequal & self._split
        donors = [k for k in voters if split.issuperset(odd.get(k, ()))]
        close = [
            k for k in voters if not any(x for y, x in odd.get(k, {}).items() if y not in split)
        ]
        if 2 * len(split) > len(table) or 2 * len(close) <= len(voters) or not donors:
            split = unequal  # Ranks may agree on a part by chance, such as an unused expert.
        out.split = sorted(split.union(out.split))
        for kind, is_far in ("tie", True), ("rounding", False):
            if keys := [key for key in table if key in split and out.unequal[key] == is_far]:
                groups = groups_of({rank: row.checksum for rank, row in table[keys[0]].items()})
                find(kind, [ranks[:5] for ranks in groups[:5]], keys)
        repairs = []
        for rank in sorted(k for k in odd if not split.issuperset(odd[k])):
            own = {key: is_far for key, is_far in odd[rank].items() if key not in split}
            taken = self._to_overwrite(reports[rank], reports[donors[0]], own, rank in faulty)
            groups = [[rank], donors[:5]]
            find("damaged", groups, [key for key in taken if own[key]])
            find("differs", groups, [key for key in own if own[key] and key not in taken])
            find("rounding", groups, [] if any(own.values()) else list(own))
            if taken := [key for key in taken if own[key] or 2 * len(donors) > len(voters)]:
                repairs.append((rank, taken))
        if repairs:
            out.repairs.append((donors[:3], repairs))

    def _to_overwrite(
        self, own: Report, usual: Report, unequal: Mapping[str, bool], is_faulty: bool
    ) -> list[str]:
        """Leaves out what the program may have caused. That is still a difference."""
        pairs = {key: (own.rows[key], usual.rows[key]) for key in unequal if key in usual.rows}
        if own.position != usual.position:
            return []
        if is_faulty:
            return list(pairs)
        if own.agreements is not None:  # A Join before a restart has left no position.
            trained = sum(row.writes is not None for row in own.rows.values())
            has_loaded = own.agreements < 2 and any(a.state != b.state for a, b in pairs.values())
            if has_loaded or 2 * len(pairs) > trained:
                return []
        # A fault adds no operation, but a drill such as `x[0] += 1` adds two.
        return [
            key
            for key, (a, b) in pairs.items()
            if a.writes is not None and b.writes is not None
            if a.writes - b.writes <= (2 if unequal[key] else 0)
            if unequal[key] or key not in self.last.unequal
        ]
