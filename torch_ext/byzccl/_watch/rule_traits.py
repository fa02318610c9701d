# SPDX-License-Identifier: MIT
"""Traits of a rule that matter to a watch, from the rule's text."""

from __future__ import annotations

from functools import lru_cache

from byzccl import _C


@lru_cache(maxsize=64)
def tolerated(rule: str, n: int) -> int:
    """Returns how many bad ranks out of n the rule is meant to tolerate."""
    *before, own = (given.get("f") for _, given in _C.Rule(rule).terms)
    known = [f for f in before if f is not None] if own is None else [own]
    return int(min(known, default=(n - 1) // 2))


@lru_cache(maxsize=64)
def measures_ranks(rule: str, n: int) -> bool:
    """Returns whether the rule measures distances between ranks. Those of buckets do not count."""
    core = _C.Rule(rule)
    return core.plan(n)[0] and all(name != "bucketing" for name, _ in core.terms)


def can_ignore(rule: str) -> bool:
    """Returns whether the rule leaves out a broken gradient. A plain mean does not."""
    *before, (name, _) = _C.Rule(rule).terms
    return name != "mean" or any(step in ("nnm", "clip", "arc") for step, _ in before)


@lru_cache(maxsize=64)
def protects(rule: str, n: int) -> bool:
    """Returns whether the rule tolerates any bad rank. A plain mean does not, nor does f = 0."""
    return can_ignore(rule) and tolerated(rule, n) > 0


@lru_cache(maxsize=64)
def alters_only_outliers(rule: str) -> bool:
    """Returns whether the result is the plain mean unless the rule flags a gradient."""
    return [name for name, _ in _C.Rule(rule).terms] in (["guarded_mean"], ["clipped_mean"])


def scales_toward_zero(rule: str) -> bool:
    """Returns whether the rule is clipped_mean in the form that is not centered."""
    *_, (name, given) = _C.Rule(rule).terms
    return name == "clipped_mean" and not given.get("centered")


def blindness(rule: str) -> str:
    """The warning for a rule whose measures_ranks() is False."""
    return (
        f"{rule} measures no distances between ranks, so no outlier can be named: "
        "byzccl.watch(robust, measure_every=50) measures them every 50th step, at the cost of one "
        "more all-reduce then"
    )
