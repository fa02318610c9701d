# SPDX-License-Identifier: MIT
"""Lists the available rules and pre-aggregations, from the tables of the C++ core."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from byzccl import _C
from byzccl._rules.rule import Rule, Step, subclasses


@dataclass(frozen=True)
class ParameterInfo:
    """One parameter of a rule or pre-aggregation."""

    name: str
    type: type[int] | type[float]
    required: bool
    bound: str
    """The valid range, such as "1 <= m <= n - f"."""
    default: str
    """The default value, such as "n - f - 2"; empty if the parameter is required."""


@dataclass(frozen=True)
class RuleInfo:
    """One rule."""

    name: str
    rule: type[Rule]
    """The rule's dataclass."""
    bound: str
    """The condition on n, such as "n >= 2 f + 3"."""
    cost: str
    """The passes over the n vectors of d columns:

    "sum": one pass; "columns": one pass that sorts each column; "distances": one pass for all
    n (n - 1) / 2 distances, and one over the vectors that are selected; "distances, columns": both.
    """
    advice: str
    """When to use it."""
    parameters: tuple[ParameterInfo, ...]


@dataclass(frozen=True)
class StepInfo:
    """One pre-aggregation."""

    name: str
    step: type[Step]
    """The pre-aggregation's dataclass."""
    bound: str
    advice: str
    """Its effect, and when to use it."""
    parameters: tuple[ParameterInfo, ...]


def _parameters(rows: list[tuple[str, str, str, str, bool]]) -> tuple[ParameterInfo, ...]:
    return tuple(
        ParameterInfo(name, float if real else int, default == "", bound, default)
        for name, _, bound, default, real in rows
    )


def _cost(rule: type[Any], parameters: tuple[ParameterInfo, ...]) -> str:
    enough = 7  # this many vectors satisfy every rule's bound for f = 1
    example = rule(**{p.name: 1 for p in parameters if p.required})
    distances, columns = _C.Rule(str(example)).plan(enough)
    kinds = [kind for kind, used in (("distances", distances), ("columns", columns)) if used]
    return ", ".join(kinds) or "sum"


def rules() -> tuple[RuleInfo, ...]:
    """Returns every rule of the library."""
    found = []
    for name, bound, advice, _, _, rows in _C.rule_table():
        rule, parameters = subclasses(Rule)[name], _parameters(rows)
        cost = _cost(rule, parameters)
        found.append(RuleInfo(name, rule, bound, cost, advice, parameters))
    return tuple(found)


def steps() -> tuple[StepInfo, ...]:
    """Returns every pre-aggregation, in the order in which they are applied before a rule."""
    return tuple(
        StepInfo(name, subclasses(Step)[name], bound, advice, _parameters(rows))
        for name, bound, advice, _, _, rows in _C.pre_aggregation_table()
    )
