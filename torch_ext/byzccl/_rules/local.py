# SPDX-License-Identifier: MIT
"""Applies rules to n vectors within one process."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeAlias, overload

import torch

from byzccl import _C
from byzccl._base import votes
from byzccl._base.arguments import integer_of
from byzccl._base.votes import WEIGHT_CAP, Participating, Weights
from byzccl._messages import warn_in_python
from byzccl._rules import report, scales
from byzccl._rules.rule import RuleLike, StepsLike, core_rule, rule_text, steps_text
from byzccl._rules.vectors import (
    Entries,
    Layers,
    Vector,
    Vectors,
    client_names,
    scaled,
    stacked,
)
from byzccl._torch.compiler import is_traced
from byzccl._torch.tensors import is_capturing
from byzccl.errors import InvalidArgument, called

_Tensors: TypeAlias = Vector | Sequence[Vector]
_Dicts: TypeAlias = Entries | Sequence[Entries | None] | Mapping[Any, Entries | None]
_Lists: TypeAlias = Sequence[Layers | None] | Mapping[Any, Layers | None]

_MAX_REPORTED = 4096
"""The most vectors of explain(), whose report has n * n distances."""


class _Call(NamedTuple):
    """The checked vectors and votes of one call."""

    vectors: Vectors
    own: int
    counted: votes.Counted | tuple[()]
    """It is empty for the defaults, because each argument of an operator costs a microsecond."""
    present: Sequence[int]
    """The indices of the participating vectors. It may be empty if all participate."""
    taken: tuple[Sequence[int], int] | None = None
    """If only the participating vectors were taken: their original indices, and the original n."""


def _stacked(stack: Any, by_client: bool | None) -> Vectors:
    """Like stacked(), but refuses a dict that has two meanings."""
    vectors = stacked(stack, by_client=by_client)
    if by_client is None and vectors.may_be_by_client():
        raise InvalidArgument(
            f"the {len(stack)} values of this dict have one shape, so it has two meanings. Pass "
            "by_client=True if each value is the vector of one client, or by_client=False if each "
            "is a stack [n, ...] of all clients"
        )
    return vectors


def _call(
    stack: Any,
    own: int | None,
    weights: Weights,
    participating: Participating,
    cap: float | None,
    by_client: bool | None,
) -> _Call:
    if by_client is not None:
        by_client = votes.flag_of(by_client, "by_client")
    index = -1 if own is None else integer_of(own, "own")
    if weights is None and participating is None:
        vectors = _stacked(stack, by_client)
        is_default = isinstance(cap, float) and cap == WEIGHT_CAP
        # In a traced graph, a range would make a dynamic n constant.
        every = range(len(vectors.parts[0])) if vectors.entries and vectors.are_plain() else ()
        only_cap = () if is_default else votes.of_vectors(0, None, None, cap)
        return _Call(vectors, index, only_cap, every)
    clients = client_names(stack, by_client)
    is_list = clients is not None or isinstance(stack, (list, tuple))
    if is_list:
        n = len(stack)
    else:
        vectors = _stacked(stack, by_client)
        rows = vectors.parts[0]
        n = 0 if isinstance(rows, torch.Tensor) and rows.dim() == 0 else len(rows)
    some, there, cap = votes.of_vectors(n, weights, participating, cap, clients)
    present = [i for i in (range(n) if there is None else there) if not some or some[i] != 0]
    if is_list:
        vectors = stacked(stack, present=present, by_client=by_client)
    # Up to an all-reduce's limit all vectors stay, so that the result has its bits.
    if n <= _C.most_vectors or len(present) in (0, n):
        return _Call(vectors, index, (some, there, cap), present)
    index = present.index(index) if index in present else -1
    counted = some and [some[i] for i in present], None, cap
    return _Call(vectors.only(present), index, counted, range(len(present)), (present, n))


def _rescales_by_default(floats: Vectors, rule: str) -> bool:
    """Measuring waits for a CUDA device, so there only the best-known case is measured."""
    if is_traced():
        return False
    if floats.are_plain():
        return True
    has_statistics = any(str(entry.key).endswith("running_var") for entry in floats.entries or ())
    first = floats.parts[0][0]
    if not (has_statistics and first.is_cuda and scales.matter_to(core_rule(rule))):
        return False
    if is_capturing():
        warn_in_python(
            f"a CUDA graph cannot rescale entries, so {rule} can miss a client whose weights are "
            "wrong, because the running variances dominate the distances. Combine those in a "
            "separate call, or pass rescale=False",
            UserWarning,
            stacklevel=4,
        )
        return False
    return True


def _factors(floats: Vectors, present: Sequence[int], rule: str, rescale: object) -> list[float]:
    """Returns the factor for each part."""
    ones, entries = [1.0] * len(floats.parts), floats.entries or ()
    if (rescale is not None and not votes.flag_of(rescale, "rescale")) or len(entries) < 2:
        return ones
    if rescale is None and not _rescales_by_default(floats, rule):
        return ones
    if is_traced():
        raise InvalidArgument("rescale=True reads the values, so it cannot be traced or compiled")
    rows = present or range(len(floats.parts[0]))

    def measure(k: int, meter: _C.Rule) -> _C.Report:
        part = [floats.parts[k][i].detach() for i in rows]
        if floats.are_plain():
            return _C.explain_entries(part, len(part), meter, -1, 0, [], [], None, WEIGHT_CAP)
        return _C.explain(torch.stack(part), meter).read()

    sizes = [entry.shape.numel() for entry in entries]
    return scales.factors(core_rule(rule), len(rows), sizes, measure)


def _unscaled(
    made: Mapping[Any, torch.Tensor], floats: Vectors, factors: Sequence[float]
) -> dict[Any, torch.Tensor]:
    """Gives the results for floats.scaled(factors) the units and dtypes of `floats`."""
    return {
        entry.key: scaled(made[entry.key], 1 / factor).to(entry.dtype)
        for entry, factor in zip(floats.entries or (), factors, strict=True)
    }


@overload
def aggregate(
    stack: _Tensors,
    rule: RuleLike,
    *,
    own: int | None = None,
    step: int = 0,
    previous: Vector | None = None,
    weights: Weights = None,
    participating: Participating = None,
    weight_cap: float | None = WEIGHT_CAP,
    rescale: bool | None = None,
    by_client: bool | None = None,
) -> torch.Tensor: ...
@overload
def aggregate(  # type: ignore[overload-overlap]  # only in a list of nothing but None
    stack: _Dicts,
    rule: RuleLike,
    *,
    own: int | None = None,
    step: int = 0,
    previous: Entries | None = None,
    weights: Weights = None,
    participating: Participating = None,
    weight_cap: float | None = WEIGHT_CAP,
    rescale: bool | None = None,
    by_client: bool | None = None,
) -> dict[str, torch.Tensor]: ...
@overload
def aggregate(
    stack: _Lists,
    rule: RuleLike,
    *,
    own: int | None = None,
    step: int = 0,
    previous: Layers | None = None,
    weights: Weights = None,
    participating: Participating = None,
    weight_cap: float | None = WEIGHT_CAP,
    rescale: bool | None = None,
    by_client: bool | None = None,
) -> list[torch.Tensor]: ...
def aggregate(
    stack: _Tensors | _Dicts | _Lists,
    rule: RuleLike,
    *,
    own: int | None = None,
    step: int = 0,
    previous: Vector | Entries | Layers | None = None,
    weights: Weights = None,
    participating: Participating = None,
    weight_cap: float | None = WEIGHT_CAP,
    rescale: bool | None = None,
    by_client: bool | None = None,
) -> torch.Tensor | dict[str, torch.Tensor] | list[torch.Tensor]:
    """Combines n vectors into one by `rule`.

    The result has the form of one vector. `stack` is one of

    - a tensor [n, ...]; the result is a tensor [...]
    - a list or tuple of n tensors of one shape, dtype and device; the result is a tensor like them
    - an array [n, ...] or a list of n arrays, from numpy or any library with DLPack; the result is
      a tensor
    - a list of n dicts with the same keys, shapes and dtypes, such as state dicts, or one dict of
      stacks [n, ...], as torch.func.stack_module_state returns; the result is a dict
    - a list of n lists of tensors or arrays, such as the layers of a model; the result is a list
    - a dict of n such dicts or lists by client name, or with `by_client=True` of n tensors or
      arrays; indices follow its order

    All entries of a dict or list together are one vector, so there is one selection. If their
    dtypes differ, the rule runs in the widest (torch.promote_types), and each entry is rounded to
    its own dtype at the end. An entry may be a numpy scalar. The rule does not see two kinds:

    - An integer or boolean entry, such as BatchNorm's num_batches_tracked, gets the lower median of
      the participating vectors in each element.
    - An entry with an infinity, such as an attention mask, is returned unchanged if it is equal in
      more than half of them. This needs the CPU, and does not apply in a traced graph, such as that
      of torch.compile.

    Vectors are float32, float16, bfloat16 or float64, on the CPU or a CUDA device. NaN and Inf are
    data and never raise. A stack is read in place. Outside a traced graph, so is a list of
    contiguous tensors, and on the CPU their entries; everything else is copied once. On a CUDA
    device the work is enqueued on the current stream, only `rescale` synchronises, and a CUDA graph
    may capture it.

    n is at most 256. On the CPU and without a pre-aggregation, it is at most 4,096 for mean, the
    coordinate-wise rules, guarded_mean, clipped_mean, krum, multi_krum and geometric_median.

    It works inside torch.compile. It has no gradient: a backward pass through it raises
    RuntimeError.

    Raises InvalidArgument (a ValueError) for an unknown rule, an n that violates its bound, a wrong
    type, shape, layout or dtype, or a mix of devices; RuntimeError for a CUDA tensor in a build
    without CUDA.

    Args:
        own: monna only: the index of the caller's own vector, in [0, n).
        step: bucketing only: the step number. Each step draws different buckets.
        previous: centered_clipping only: the rule's output of the previous step, in the form of the
            result, with the stack's dtype and device. None or a non-finite value counts as zeros.
            If a step fails closed, keep the older output.
        weights: [n], the number of samples or tokens that each vector averages. The rule selects
            without them; the result is the weighted mean of the selected vectors. A vector of
            weight 0 does not participate. Coordinate-wise rules and some others take no weights
            (docs/rules.md, section 6). With clients by name, it may be a dict by name.
        participating: [n], False for a vector that the rule must ignore, whatever it contains; in a
            list it may be None. The rule's bound and the limit on n apply to the number of
            participating vectors. With clients by name, it may be a dict by name.
        weight_cap: caps each weight at this many times the lower median of all weights, so that a
            false weight gains little. With None, mean gives the weighted mean of FedAvg.
        rescale: whether entries on different scales, such as BatchNorm's statistics and the
            weights, get equal shares of the distances, so that a client cannot hide in one behind
            the spread of another (docs/guide/all_reduce.md). That takes one more pass, copies the
            rescaled entries, waits for a CUDA device and cannot be compiled or captured. None
            means True on the CPU, and on a CUDA device if a key ends with "running_var". In a
            traced or captured graph it means False.
        by_client: for a dict only: whether its keys are the names of clients (True) or of entries
            (False). A dict of several tensors or arrays needs it if all have one shape, and most
            have one dtype. With None, any other dict of tensors or arrays is one of stacks.
    """
    vectors, index, counted, present, _ = _call(
        stack, own, weights, participating, weight_cap, by_client
    )
    text, number, floats = rule_text(rule), integer_of(step, "step"), vectors.floats(present)
    parts, given, factors = vectors.previous(previous, floats), floats, []
    if floats.entries is not None or rescale is not None:
        factors = _factors(floats, present, text, rescale)
        floats, parts = floats.scaled(factors), list(map(scaled, parts, factors))
    if floats.are_separate():
        operator = torch.ops.byzccl._aggregate_entries
        made = called(operator, *floats.separate(), text, index, number, parts, *counted)
        if floats.entries is None:
            return made[0]
        by_key = {entry.key: made[k] for k, entry in enumerate(floats.entries)}
    else:
        operator, before = torch.ops.byzccl.aggregate, floats.joined(parts)
        out = called(operator, floats.stack, text, index, number, before, *counted)
        if floats.entries is None:
            return out
        by_key = floats.split(out)
    return vectors.result(_unscaled(by_key, given, factors), present)


@overload
def pre_aggregate(
    stack: _Tensors,
    steps: StepsLike,
    *,
    step: int = 0,
    rescale: bool | None = None,
    by_client: bool | None = None,
) -> torch.Tensor: ...
@overload
def pre_aggregate(  # type: ignore[overload-overlap]
    stack: _Dicts,
    steps: StepsLike,
    *,
    step: int = 0,
    rescale: bool | None = None,
    by_client: bool | None = None,
) -> dict[str, torch.Tensor]: ...
@overload
def pre_aggregate(
    stack: _Lists,
    steps: StepsLike,
    *,
    step: int = 0,
    rescale: bool | None = None,
    by_client: bool | None = None,
) -> list[torch.Tensor]: ...
def pre_aggregate(
    stack: _Tensors | _Dicts | _Lists,
    steps: StepsLike,
    *,
    step: int = 0,
    rescale: bool | None = None,
    by_client: bool | None = None,
) -> torch.Tensor | dict[str, torch.Tensor] | list[torch.Tensor]:
    """Applies pre-aggregations alone, such as "arc+nnm(f=2)", and returns their rows [m, ...].

    m is n, or the number of buckets. `stack` is as in aggregate(), on the CPU. Tensors and arrays
    give a tensor [m, ...]; dicts give one dict of stacks [m, ...]. aggregate() takes either. Lists
    of entries give a list of stacks [m, ...]. Entries that no rule sees are equal in all rows.

    `steps` is text, a pre-aggregation such as Nnm(f=2), or several, such as Arc() + Nnm(f=2):
    bucketing, clip or arc, nnm, in this order, each at most once. If f is not given, it is floor((n
    - 1) / 2) of the n input rows. `step` is for bucketing: each step draws different buckets.
    `rescale` and `by_client` are as in aggregate().

    `aggregate(pre_aggregate(stack, steps), rule)` equals `aggregate(stack, f"{steps}+{rule}")` bit
    for bit for coordinate-wise rules in float32 and float64, and up to rounding otherwise. A row
    that the pre-aggregations drop, such as one of infinite norm under clip, is returned as NaN.
    Rules then treat it as broken. The exception is mean: it leaves such a row out only in the
    combined form. If nnm fails closed, every row is NaN.

    It works inside torch.compile. It has no gradient: a backward pass through it raises
    RuntimeError.

    Raises InvalidArgument (a ValueError) for an unknown name, a rule, an n that violates a bound, a
    CUDA tensor, and whatever aggregate() rejects in `stack`.
    """
    vectors, _, _, present, _ = _call(stack, None, None, None, WEIGHT_CAP, by_client)
    text, number, floats = steps_text(steps), integer_of(step, "step"), vectors.floats(present)
    factors = _factors(floats, present, f"{text}+mean", rescale)
    seen = floats.scaled(factors)
    out = called(torch.ops.byzccl.pre_aggregate, seen.stack, text, number)
    if floats.entries is None:
        return out
    return vectors.result(_unscaled(seen.split(out), floats, factors), present, len(out))


def explain(
    stack: _Tensors | _Dicts | _Lists,
    rule: RuleLike,
    *,
    own: int | None = None,
    step: int = 0,
    previous: Vector | Entries | Layers | None = None,
    weights: Weights = None,
    participating: Participating = None,
    weight_cap: float | None = WEIGHT_CAP,
    rescale: bool | None = None,
    by_client: bool | None = None,
) -> report.Report:
    """Reports what the rule decides about the n vectors of `stack`, without combining them.

    Arguments and errors are those of aggregate(), but with CudaError instead of RuntimeError. On a
    CUDA device the report stays there until you read one of its fields, which waits for the stream.
    n is at most 4,096, including the vectors that do not participate. Distances and norms are
    those of the rescaled entries.
    """
    vectors, index, counted, present, taken = _call(
        stack, own, weights, participating, weight_cap, by_client
    )
    if taken is not None and taken[1] > _MAX_REPORTED:
        raise InvalidArgument(f"explain takes at most {_MAX_REPORTED} vectors, got {taken[1]}")
    core, number, floats = core_rule(rule), integer_of(step, "step"), vectors.floats(present)
    parts = [part.detach() for part in vectors.previous(previous, floats)]
    factors = _factors(floats, present, core.text, rescale)
    floats, parts = floats.scaled(factors), list(map(scaled, parts, factors))
    some, there, cap = counted or (None, None, WEIGHT_CAP)
    some = some or []
    if floats.are_separate() and floats.are_plain():
        raw = _C.explain_entries(*floats.separate(), core, index, number, parts, some, there, cap)
    else:
        rows = floats.parts[0] if floats.are_separate() else floats.stack.detach()
        found = _C.explain(rows, core, index, number, floats.joined(parts), some, there, cap)
        if rows[0].is_cuda and taken is None:
            return report.later(found.read)
        raw = found.read()
    return report.read(raw) if taken is None else _renumbered(report.read(raw), *taken)


def _renumbered(found: report.Report, indices: Sequence[int], n: int) -> report.Report:
    """Converts a report on the vectors with these indices to one on all n."""

    def spread(values: torch.Tensor, other: float = math.nan) -> torch.Tensor:
        if values.numel() == 0:
            return values
        places = torch.tensor(indices, device="cpu")
        every = values.new_full([n] * values.dim(), other)
        every[(places,) if values.dim() == 1 else (places[:, None], places)] = values
        return every

    def original(rows: tuple[int, ...]) -> tuple[int, ...]:
        return tuple(indices[row] for row in rows)

    found = replace(
        found, n=n, participating=tuple(indices), weights=spread(found.weights, 0),
        norms=spread(found.norms), zeros=original(found.zeros),
    )  # fmt: skip
    if found.rule.startswith("bucketing"):  # The other fields describe buckets.
        return found
    return replace(
        found, scores=spread(found.scores), reach=spread(found.reach),
        distances=spread(found.distances), broken=original(found.broken),
        flagged=original(found.flagged),
    )  # fmt: skip
