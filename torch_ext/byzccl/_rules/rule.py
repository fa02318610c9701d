# SPDX-License-Identifier: MIT
"""The common part of rules and pre-aggregations in Python: their text, and how they chain."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, fields, replace
from functools import lru_cache
from numbers import Real
from typing import Any, ClassVar, TypeAlias, TypeVar, overload

from typing_extensions import Self

from byzccl import _C
from byzccl._base.arguments import text_of, type_name
from byzccl._torch.compiler import constant_in_compiler
from byzccl.errors import InvalidArgument

R = TypeVar("R", bound="Rule")


# A rule may be created inside torch.compile, which treats the text as a constant.
@constant_in_compiler
def _canonical(
    steps: tuple[str, ...], name: str, arguments: tuple[tuple[str, Any], ...], rule: str = ""
) -> str:
    """Returns the canonical text. The core makes every check except that parameters are numbers.

    `rule` is a placeholder rule, appended so that a pre-aggregation can be checked on its own.
    """
    given = [(key, value) for key, value in arguments if value is not None]
    given = [(k, int(v) if k == "centered" and isinstance(v, bool) else v) for k, v in given]
    for key, value in given:
        if not isinstance(value, Real) or isinstance(value, bool):
            raise InvalidArgument(f"{name}: {key} must be a number, got {type_name(value)}")
    try:
        term = f"{name}({','.join(f'{key}={value!s}' for key, value in given)})"
    except ValueError:  # an integer with more digits than Python converts to text
        raise InvalidArgument(f"{name}: a parameter is out of range") from None
    text = _C.Rule("+".join([*steps, term, *([rule] if rule else [])])).text
    return text.removesuffix(f"+{rule}")


@dataclass(frozen=True, repr=False)
class Term:
    """A rule or a pre-aggregation. Its parameters are fields, `None` if they are omitted.

    The core's parser checks the parameters when the object is created, and raises InvalidArgument.
    Bounds that depend on n are checked when n is known.
    """

    name: ClassVar[str]
    """The name in the text form, such as "guarded_mean"."""
    text: str = field(init=False, compare=False, kw_only=True)
    """The canonical text, as str() gives it."""

    def __init_subclass__(cls) -> None:
        cls.name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", cls.__name__).lower()

    def _parameters(self) -> tuple[tuple[str, Any], ...]:
        own = (f.name for f in fields(self) if f.init and f.name != "steps")
        return tuple((name, getattr(self, name)) for name in own)

    def __str__(self) -> str:
        return self.text

    def __repr__(self) -> str:
        given = (f"{key}={value!r}" for key, value in self._parameters() if value is not None)
        return f"{type(self).__name__}({', '.join(given)})"


@dataclass(frozen=True, repr=False)
class Step(Term):
    """A pre-aggregation, applied before a rule: `Bucketing(s=2) + Nnm() + Krum(f=1)`.

    The order is bucketing, clip or arc, nnm, each at most once; any other order raises
    InvalidArgument.
    """

    def __post_init__(self) -> None:
        object.__setattr__(self, "text", _canonical((), self.name, self._parameters(), "mean"))

    @overload
    def __add__(self, after: Step | Steps) -> Steps: ...
    @overload
    def __add__(self, after: R) -> R: ...
    def __add__(self, after: Step | Steps | Rule) -> Steps | Rule:
        return Steps((self,)) + after


@dataclass(frozen=True)
class Steps:
    """A sequence of pre-aggregations. Add a rule to it with `+`, or pass it to pre_aggregate()."""

    steps: tuple[Step, ...]

    @property
    def text(self) -> str:
        """The text form. It is validated only when it is parsed."""
        return "+".join(step.text for step in self.steps)

    def __str__(self) -> str:
        return self.text

    @overload
    def __add__(self, after: Step | Steps) -> Steps: ...
    @overload
    def __add__(self, after: R) -> R: ...
    def __add__(self, after: Step | Steps | Rule) -> Steps | Rule:
        if isinstance(after, Step):
            return Steps((*self.steps, after))
        if isinstance(after, Steps):
            return Steps((*self.steps, *after.steps))
        if isinstance(after, Rule):
            return replace(after, steps=(*self.steps, *after.steps))
        return NotImplemented


@dataclass(frozen=True, repr=False)
class Rule(Term):
    """Combines n vectors into one. Every function that takes a rule also takes its text.

    Equal rules have equal text: `Rule.parse(str(rule)) == rule`. Pre-aggregations are prepended
    with `+`: `Nnm() + Krum(f=2)` is a Krum whose text is "nnm+krum(f=2)".

    Unless a rule says otherwise, ties go to the vector of lower rank. A vector is broken, and is
    left out, if it has a non-finite value or is 10,000 times farther away than n - f vectors are
    from each other. With more than f broken vectors the result is NaN in every coordinate, on every
    rank. docs/rules.md defines each rule exactly.
    """

    steps: tuple[Step, ...] = field(default=(), kw_only=True)
    """The pre-aggregations before the rule."""

    def __post_init__(self) -> None:
        steps = tuple(step.text for step in self.steps)
        text = _canonical(steps, self.name, self._parameters())
        object.__setattr__(self, "text", text)

    def __repr__(self) -> str:
        return " + ".join([*map(repr, self.steps), super().__repr__()])

    @classmethod
    def parse(cls, text: str) -> Self:
        """Returns the rule that `text` describes. On a subclass, the text must name that rule.

        Raises InvalidArgument for invalid text; the message lists the known names or suggests one.
        """
        *steps, (name, given) = _C.Rule(text_of(text, "text")).terms
        before = tuple(subclasses(Step)[step](**numbers) for step, numbers in steps)
        kind = subclasses(Rule).get(name, RegisteredRule)
        named = {"name": name} if kind is RegisteredRule else {}
        rule = kind(**named, **given, steps=before)
        if not isinstance(rule, cls):
            raise InvalidArgument(f'"{text}" is not {cls.name}')
        return rule


@dataclass(frozen=True, repr=False)
class RegisteredRule(Rule):
    """What Rule.parse() returns for a rule of byzccl.register_rule()."""

    name: str  # type: ignore[misc]
    f: int | None = None

    def _parameters(self) -> tuple[tuple[str, Any], ...]:
        return (("f", self.f),)

    def __repr__(self) -> str:
        return f"Rule.parse({self.text!r})"


RuleLike: TypeAlias = str | Rule
"""A rule, or its text."""


StepsLike: TypeAlias = str | Step | Steps
"""Pre-aggregations without a rule, or their text."""


def steps_text(steps: object) -> str:
    """Returns the text of `steps` without parsing it.

    Raises InvalidArgument if `steps` is neither text nor pre-aggregations.
    """
    if isinstance(steps, (Step, Steps)):
        return steps.text
    if isinstance(steps, str):
        return text_of(steps, "steps")
    got = type_name(steps)
    if isinstance(steps, Rule):
        got += ": give it to aggregate()"
    raise InvalidArgument(f"steps must be text, a byzccl.Step or byzccl.Steps, got {got}")


def rule_text(rule: object) -> str:
    """Returns the text of `rule` without parsing it.

    Raises InvalidArgument if `rule` is neither text nor a Rule.
    """
    if isinstance(rule, Rule):
        return rule.text
    if isinstance(rule, str):
        return text_of(rule, "rule")
    got = type_name(rule)
    if isinstance(rule, (Step, Steps)):
        got += ": put a rule behind it with +"
    elif isinstance(rule, type) and issubclass(rule, Rule):
        got = f"the class {rule.__name__}: make a rule of it, as {rule.__name__}(...)"
    raise InvalidArgument(f"rule must be text or a byzccl.Rule, got {got}")


@lru_cache(maxsize=256)
def _read(text: str) -> _C.Rule:
    return _C.Rule(text)


def core_rule(rule: object) -> _C.Rule:
    """Converts `rule` to the core's type. Parsed texts are cached.

    Raises InvalidArgument if `rule` is neither text nor a Rule, or cannot be parsed.
    """
    return _read(rule_text(rule))


def subclasses(base: type[Any]) -> dict[str, type[Any]]:
    """Returns the rule or pre-aggregation classes derived from `base`, by their names in text."""
    return {cls.name: cls for cls in base.__subclasses__()}
