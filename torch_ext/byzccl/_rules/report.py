# SPDX-License-Identifier: MIT
"""The report of one reduction."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from byzccl import _C

_NO_NORMS = torch.empty(0, dtype=torch.float64, device="cpu")


class Span(NamedTuple):
    """One time interval of a phase, in seconds of `time.monotonic`.

    Times are comparable among the processes of one machine. Spans may overlap, because distances
    are accumulated during the exchange.
    """

    phase: str
    add: int
    """The index of the bucket, from 0; -1 for all buckets."""
    begin: float
    end: float


class Healed(NamedTuple):
    """Ranks whose result differed from the majority's and was corrected (`integrity`)."""

    owner: int
    """The rank that reduces the affected shard; -1 under `ring` or NCCL's sum."""
    ranks: tuple[int, ...]
    """The corrected ranks, ascending."""


class Bucket(NamedTuple):
    """What guarded_mean or clipped_mean found in one bucket. The fields are as in Report."""

    d: int
    typical_reach: float
    reach: torch.Tensor
    norms: torch.Tensor
    """[n]; empty if not measured."""
    flagged: tuple[int, ...]


class CheckedResult(NamedTuple):
    """What the check of a model's reduction has found. All ranks get the same finding."""

    finding: str = "not_checked"
    """The most severe finding of all buckets: "not_checked", "correct", "identical", "not_finite",
    "wrong", "harmful", "results_differ" or "decisions_differ" (docs/guide/bad_links.md)."""
    wrong: bool = False
    """Whether the finding is one of the last four."""
    discarded: bool = False
    """Whether the result was replaced by zeros."""
    reason: str = ""
    """What is wrong with the result; empty if nothing is."""
    error: float = 0.0
    """An estimate for the Euclidean norm of the error, in the worst bucket. It is 0, like the next
    two, if no sum was tested."""
    limit: float = 0.0
    """The largest error that rounding explains in that bucket."""
    terms: float = 0.0
    """The sum of the norms of the ranks' weighted vectors in that bucket."""
    differing_ranks: tuple[int, ...] = ()
    """The ranks of the communicator whose result differs from that of a majority. Any rank or link
    may have caused that."""


_NOT_CHECKED = CheckedResult()


@dataclass(frozen=True, eq=False)
class Report:
    """Describes one reduction. Tensors are float64, and empty if they do not apply to the rule."""

    rule: str
    """The rule's canonical text."""
    algorithm: str
    """"local", "sharded", "ring" or "sketched"."""
    fused: bool
    """Whether the reduction ran as one fused kernel on each GPU, without messages."""
    n: int
    """The number of vectors that vote: ranks, or groups of `ranks_per_voter` ranks."""
    participating: tuple[int, ...]
    """The indices of the vectors that the rule was given, ascending.

    The other vectors have weight 0 and NaN for every other value, and appear in none of the lists
    below.
    """
    d: int
    """The total number of elements in all buckets of the reduction."""
    step: int
    """The number of reductions that this communicator had finished before this one."""
    failed: bool
    """Whether the reduction failed closed: the output is NaN in every coordinate."""
    failure: str
    """The reason for failing closed; empty otherwise."""
    typical_reach: float
    """The typical reach M (docs/rules.md, section 1); 0 for rules without distances."""
    weights: torch.Tensor
    """[n] each vector's net share of the result; empty for coordinate-wise rules without
    pre-aggregation."""
    previous_weight: float
    """The previous output's share of the result; 0 for rules that use none."""
    scores: torch.Tensor
    """[n] the rule's score for each vector; empty for rules without distances."""
    reach: torch.Tensor
    """[n] the squared distance from each vector to its (n - f - 1)-th nearest neighbour; empty for
    rules without distances."""
    distances: torch.Tensor
    """[n, n] the squared distances D; [0, 0] for rules without distances."""
    broken: tuple[int, ...]
    """The indices of the broken vectors, ascending."""
    flagged: tuple[int, ...]
    """The outliers that guarded_mean or clipped_mean found, broken rows included."""
    nan_columns: int
    """The number of coordinates that are NaN although the reduction did not fail closed, because
    more than f of their values were not finite or no vector was left."""
    healed: tuple[Healed, ...]
    """The corrections of ranks whose results differed; empty in the normal case that all agree."""
    bytes_sent: int
    """The bytes that this rank sent, headers included."""
    waits: torch.Tensor
    """Seconds that this rank waited for each rank; empty for a report of `explain`.

    If several ranks are late, the time counts for the one that this rank happened to wait for. On a
    CUDA device only the wait for headers counts.
    """
    phases: dict[str, float]
    """Seconds that this rank spent in each phase."""
    spans: tuple[Span, ...]
    """The phases' time intervals, sorted by phase and then by time; empty for `explain`."""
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
    planned: bool = False
    """Whether the call ran from a plan, without an exchange of headers between the hosts."""
    buckets: tuple[Bucket, ...] = ()
    """One entry for each bucket that the rule has decided separately, under the step's budget
    (docs/rules.md, section 10). It is empty if the rule has decided once, without a budget."""
    step_reach: torch.Tensor = _NO_NORMS
    """[n] how much of that budget each vector has spent in this step; empty without a budget."""
    typical_step_reach: float = 0.0
    """The budget is the rule's threshold times this."""
    widening: float = 0.0
    """The largest factor on that budget by which an outlier has passed in this step. It is 1 if
    none has needed one, and 0 unless `against="faults"` has chosen the rule."""
    filtered: tuple[int, ...] = ()
    """The rows that the history filter has excluded, ascending. They are also in `flagged`, as are
    the rows that it has clipped."""
    filter_limit: float = 0.0
    """The filter's limit L on a reach, in typical ones (docs/rules.md, section 11). It is 0 without
    a filter, and if the reduction has failed closed."""
    filter_stood_aside: bool = False
    """Whether the filter could not tell bad rows from honest ones, as on skewed data, so that the
    rule has run on all of them."""
    check: CheckedResult = _NOT_CHECKED
    """Whether the result was right. If the ranks' decisions differ, the report has no weights,
    distances, norms or outliers."""
    above_ceiling: tuple[int, ...] = ()
    """The finite outliers of this step so far that are above the ceiling for rare samples,
    ascending. It omits those for which the ceiling may still rise (docs/rules.md, section 10)."""
    ceiling_reach: float = 0.0
    """That ceiling, as a reach of the whole step. It is 0 without a recipe or a history filter."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        lacking_in_old_pickles = {
            "fused": False,
            "participating": tuple(range(state["n"])),
            "healed": (),
            "waits": torch.empty(0, dtype=torch.float64, device="cpu"),
        }
        self.__dict__.update(lacking_in_old_pickles | state)

    @property
    def excluded(self) -> tuple[int, ...]:
        """Rows that participated and got no weight, ascending.

        Empty for coordinate-wise rules without pre-aggregation.
        """
        left_out = set(torch.nonzero(self.weights == 0).flatten().tolist())
        return tuple(row for row in self.participating if row in left_out)


def read(raw: _C.Report) -> Report:
    """Converts a report of the C++ core to a Report."""

    def vector(values: list[float]) -> torch.Tensor:
        return torch.tensor(values, dtype=torch.float64, device="cpu")

    distances, check = raw.distance_tensor, raw.check
    rows = math.isqrt(len(distances))  # after bucketing, the rows are buckets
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
        distances=distances.reshape(rows, rows),
        broken=tuple(raw.broken),
        flagged=tuple(raw.flagged),
        filtered=tuple(raw.filtered),
        above_ceiling=tuple(raw.above_ceiling),
        ceiling_reach=raw.ceiling_reach,
        filter_limit=raw.filter_limit,
        filter_stood_aside=raw.filter_stood_aside,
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
        planned=raw.planned,
        buckets=tuple(
            Bucket(b.d, b.typical_reach, vector(b.reach), vector(b.norms), tuple(b.flagged))
            for b in raw.buckets
        ),
        step_reach=vector(raw.step_reach),
        typical_step_reach=raw.typical_step_reach,
        widening=raw.widening,
        check=CheckedResult(
            check.finding,
            check.wrong,
            check.discarded,
            check.reason,
            check.error,
            check.limit,
            check.terms,
            tuple(check.differing_ranks),
        ),
    )


class _Unread(Report):
    """A report that is still on its device. It becomes a Report when a field is first read."""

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

    def __reduce_ex__(self, protocol: Any) -> Any:  # read the values before copying or pickling
        self.__getattribute__("rule")
        return object.__reduce_ex__(self, protocol)


_FIELDS = {field.name for field in dataclasses.fields(Report)}


def later(source: Callable[[], _C.Report]) -> Report:
    """Returns a report that calls `source` to read the device when a field is first accessed."""
    report: Report = object.__new__(_Unread)
    report.__dict__["_source"] = source
    return report
