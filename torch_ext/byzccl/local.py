# SPDX-License-Identifier: MIT
"""Applies rules to n vectors within one process."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, overload

import torch

from byzccl import _C, report
from byzccl._inputs import votes
from byzccl._inputs.arguments import integer_of
from byzccl._inputs.vectors import Entries, Stacked, Vector, stacked
from byzccl._inputs.votes import WEIGHT_CAP, Participating, Weights
from byzccl.errors import called
from byzccl.rule import RuleLike, StepsLike, core_rule, rule_text, steps_text


def _caller(
    vectors: Stacked, own: int | None, step: int, previous: Any
) -> tuple[int, int, torch.Tensor | None]:
    return (
        -1 if own is None else integer_of(own, "own"),
        integer_of(step, "step"),
        vectors.previous(previous),
    )


def _votes(
    vectors: Stacked, weights: Weights, participating: Participating, weight_cap: float
) -> tuple[list[float] | None, list[int] | None, float]:
    n = vectors.stack.shape[0] if vectors.stack.dim() > 0 else 0
    return votes.of_vectors(n, weights, participating, weight_cap)


@overload
def aggregate(
    stack: Vector | Sequence[Vector],
    rule: RuleLike,
    *,
    own: int | None = None,
    step: int = 0,
    previous: Vector | None = None,
    weights: Weights = None,
    participating: Participating = None,
    weight_cap: float = WEIGHT_CAP,
) -> torch.Tensor: ...
@overload
def aggregate(
    stack: Entries | Sequence[Entries],
    rule: RuleLike,
    *,
    own: int | None = None,
    step: int = 0,
    previous: Entries | None = None,
    weights: Weights = None,
    participating: Participating = None,
    weight_cap: float = WEIGHT_CAP,
) -> dict[str, torch.Tensor]: ...
def aggregate(
    stack: Vector | Sequence[Vector] | Entries | Sequence[Entries],
    rule: RuleLike,
    *,
    own: int | None = None,
    step: int = 0,
    previous: Vector | Entries | None = None,
    weights: Weights = None,
    participating: Participating = None,
    weight_cap: float = WEIGHT_CAP,
) -> torch.Tensor | dict[str, torch.Tensor]:
    """Combines n vectors into one by `rule`.

    The result has the form of one vector. `stack` is one of

    - a tensor [n, ...]; the result is a tensor [...]
    - a list or tuple of n tensors of one shape, dtype and device; the result is a tensor like them
    - an array [n, ...] or a list of n arrays, from numpy or any library with DLPack; the result is
      a tensor
    - a list of n dicts with the same keys, shapes and dtypes, such as state dicts, or one dict of
      stacks [n, ...], as torch.func.stack_module_state returns; the result is a dict

    All entries of a dict together are one vector, so there is one selection. If their dtypes
    differ, the rule runs in the widest (torch.promote_types), and each entry is rounded to its own
    dtype at the end. Integer entries, such as BatchNorm's num_batches_tracked, raise an error that
    names them.

    Tensors and arrays are read in place; lists and dicts are copied into one stack. They are
    float32, float16, bfloat16 or float64, on the CPU or a CUDA device. NaN and Inf are data and
    never raise. On a CUDA device the work is enqueued on the current stream, nothing synchronises,
    and a CUDA graph may capture it.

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
            (docs/rules.md, section 6).
        participating: [n], False for a vector that the rule must ignore, whatever it contains. The
            rule's bound applies to the number of participating vectors.
        weight_cap: caps each weight at this many times the lower median of all weights, so that a
            false weight gains little.
    """
    vectors = stacked(stack)
    text = rule_text(rule)
    caller = _caller(vectors, own, step, previous)
    counted: tuple[object, ...] = ()  # each extra argument costs a microsecond in torch
    if weights is not None or participating is not None or weight_cap != WEIGHT_CAP:
        counted = _votes(vectors, weights, participating, weight_cap)
    aggregate_op = torch.ops.byzccl.aggregate
    return vectors.result(called(aggregate_op, vectors.stack, text, *caller, *counted))


@overload
def pre_aggregate(
    stack: Vector | Sequence[Vector], steps: StepsLike, *, step: int = 0
) -> torch.Tensor: ...
@overload
def pre_aggregate(
    stack: Entries | Sequence[Entries], steps: StepsLike, *, step: int = 0
) -> dict[str, torch.Tensor]: ...
def pre_aggregate(
    stack: Vector | Sequence[Vector] | Entries | Sequence[Entries],
    steps: StepsLike,
    *,
    step: int = 0,
) -> torch.Tensor | dict[str, torch.Tensor]:
    """Applies pre-aggregations alone, such as "arc+nnm(f=2)", and returns their rows [m, ...].

    m is n, or the number of buckets. `stack` is as in aggregate(), on the CPU. Tensors and arrays
    give a tensor [m, ...]; dicts give one dict of stacks [m, ...]. aggregate() takes either.

    `steps` is text, a pre-aggregation such as Nnm(f=2), or several, such as Arc() + Nnm(f=2):
    bucketing, clip or arc, nnm, in this order, each at most once. If f is not given, it is floor((n
    - 1) / 2) of the n input rows. `step` is for bucketing: each step draws different buckets.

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
    vectors = stacked(stack)
    text = steps_text(steps)
    number = integer_of(step, "step")
    return vectors.rows(called(torch.ops.byzccl.pre_aggregate, vectors.stack, text, number))


def explain(
    stack: Vector | Sequence[Vector] | Entries | Sequence[Entries],
    rule: RuleLike,
    *,
    own: int | None = None,
    step: int = 0,
    previous: Vector | Entries | None = None,
    weights: Weights = None,
    participating: Participating = None,
    weight_cap: float = WEIGHT_CAP,
) -> report.Report:
    """Reports what the rule decides about the n vectors of `stack`, without combining them.

    Arguments and errors are those of aggregate(), but with CudaError instead of RuntimeError. On a
    CUDA device the report stays there until you read one of its fields, which waits for the stream.
    """
    vectors = stacked(stack)
    core = core_rule(rule)
    number, at, before = _caller(vectors, own, step, previous)
    if before is not None:
        before = before.detach()
    some, there, cap = _votes(vectors, weights, participating, weight_cap)
    found = _C.explain(vectors.stack.detach(), core, number, at, before, some or [], there, cap)
    return report.later(found.read) if vectors.stack.is_cuda else report.read(found.read())
