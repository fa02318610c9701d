# SPDX-License-Identifier: MIT
"""The report of one reduction."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from byzccl import _C, _compatibility

_NO_NORMS = torch.empty(0, dtype=torch.float64, device="cpu")


class Span(NamedTuple):
    """One stretch of a phase, in seconds of `time.monotonic`.

    Comparable among the processes of one machine. Distances are added up beside the exchange.
    """

    phase: str
    add: int
    """Which add it was for, from 0; -1: all of them."""
    begin: float
    end: float


class Healed(NamedTuple):
    """Ranks that had another result than most, and got the right one (`integrity`)."""

    owner: int
    """It was the shard that this rank combines; -1: the whole result (`ring`)."""
    ranks: tuple[int, ...]
    """Ascending."""


@dataclass(frozen=True, eq=False)
class Report:
    """One reduction. Tensors are float64; an empty one means that the rule has no such thing."""

    rule: str
    """Canonical text."""
    algorithm: str
    """"local", "sharded", "ring" or "sketched"."""
    fused: bool
    """As one kernel on each GPU, without messages."""
    n: int
    """The number of vectors that vote: ranks, or groups of `ranks_per_voter` ranks."""
    participating: tuple[int, ...]
    """Vectors that the rule was given, ascending.

    The others have weight 0, NaN for any other number, and are in none of the lists below.
    """
    d: int
    """Columns over all tensors of the reduction."""
    step: int
    """Reductions that this communicator had finished before."""
    failed: bool
    """Failed closed: the output is NaN in every coordinate."""
    failure: str
    """Why, in words; empty if not failed."""
    typical_reach: float
    """M; 0 for rules without distances."""
    weights: torch.Tensor
    """[n] net share of each vector; empty for column rules without pre-aggregation."""
    previous_weight: float
    """Share of the previous output; 0 for rules without one."""
    scores: torch.Tensor
    """[n]; empty for rules without distances."""
    reach: torch.Tensor
    """[n]; empty for rules without distances."""
    distances: torch.Tensor
    """D [n, n], squared; [0, 0] for rules without distances."""
    broken: tuple[int, ...]
    """Broken rows, ascending."""
    flagged: tuple[int, ...]
    """The outliers that guarded_mean or clipped_mean found, broken rows included."""
    nan_columns: int
    """Columns that are NaN though nothing failed: more than f values bad, or no row there."""
    healed: tuple[Healed, ...]
    """Where ranks had different results; empty if all had the same, as they should."""
    bytes_sent: int
    """By this rank, headers included."""
    waits: torch.Tensor
    """Seconds that this rank waited for each rank; empty for a report of `explain`.

    Where several ranks are late, it counts for the one that this rank happened to wait for. On a
    CUDA device only headers are waited for.
    """
    phases: dict[str, float]
    """Seconds that this rank spent in each phase."""
    spans: tuple[Span, ...]
    """When that was, by phase and then by time; empty for a report of `explain`."""
    # A report that was pickled without the following fields reads them from the class, so their
    # defaults must not come from a default_factory.
    enforced: bool = True
    """False if the result is the plain mean; the report then says what the rule would have done."""
    ranks_per_voter: int = 1
    """How many consecutive ranks averaged their vectors into each of the n rows."""
    norms: torch.Tensor = _NO_NORMS
    """[n * ranks_per_voter] the Euclidean norm of each rank's vector; empty if not measured."""
    zeros: tuple[int, ...] = ()
    """Rows known to be exactly zero, ascending. A voter is listed if one of its ranks is zero."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(_compatibility.report_fields(state))

    @property
    def excluded(self) -> tuple[int, ...]:
        """Rows that participated and got no weight, ascending.

        Empty for column rules without pre-aggregation.
        """
        left_out = set(torch.nonzero(self.weights == 0).flatten().tolist())
        return tuple(row for row in self.participating if row in left_out)


def read(raw: _C.Report) -> Report:
    """The report that the library returned, as Python data."""

    def vector(values: list[float]) -> torch.Tensor:
        return torch.tensor(values, dtype=torch.float64, device="cpu")

    rows = math.isqrt(len(raw.distances))  # of buckets, behind bucketing
    return Report(
        rule=raw.rule,
        algorithm=raw.algorithm,
        fused=raw.fused,
        n=raw.n,
        participating=tuple(raw.participating),
        d=raw.d,
        step=raw.step,
        failed=raw.failed,
        failure=raw.failure,
        typical_reach=raw.typical_reach,
        weights=vector(raw.weights),
        previous_weight=raw.previous_weight,
        scores=vector(raw.scores),
        reach=vector(raw.reach),
        distances=vector(raw.distances).reshape(rows, rows),
        broken=tuple(raw.broken),
        flagged=tuple(raw.flagged),
        nan_columns=raw.nan_columns,
        healed=tuple(Healed(owner, tuple(ranks)) for owner, ranks in raw.healed),
        bytes_sent=raw.bytes_sent,
        waits=vector(raw.waits),
        phases=raw.phases,
        spans=tuple(Span(*span) for span in raw.spans),
        enforced=raw.enforced,
        ranks_per_voter=raw.ranks_per_voter,
        norms=vector(raw.norms),
        zeros=tuple(raw.zeros),
    )


class _Unread(Report):
    """A report that still lies on its device. It becomes a Report once a field is asked for."""

    # __getattr__ would not be called for a field with a default, which the class itself holds.
    def __getattribute__(self, name: str) -> Any:
        if name not in _FIELDS:
            return object.__getattribute__(self, name)
        values = vars(read(self.__dict__["_source"]()))
        self.__dict__.clear()
        self.__dict__.update(values)
        object.__setattr__(self, "__class__", Report)
        return values[name]

    def __repr__(self) -> str:
        self.__getattribute__("rule")
        return Report.__repr__(self)

    def __reduce_ex__(self, protocol: Any) -> Any:  # a copy has the values
        self.__getattribute__("rule")
        return object.__reduce_ex__(self, protocol)


_FIELDS = {field.name for field in dataclasses.fields(Report)}


def later(source: Callable[[], _C.Report]) -> Report:
    """The report that `source` reads from a device, once one of its fields is asked for."""
    report: Report = object.__new__(_Unread)
    report.__dict__["_source"] = source
    return report
