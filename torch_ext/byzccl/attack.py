# SPDX-License-Identifier: MIT
"""Adversaries: what a Byzantine rank sends instead of its own vector."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Real

import torch

from byzccl import _C
from byzccl._base.arguments import integer_of, text_of, type_name
from byzccl._collectives.defective_collectives import DefectiveCollectives
from byzccl._collectives.defects import DefectiveKernels
from byzccl._collectives.injection import inject
from byzccl._rules.rule import RuleLike, rule_text
from byzccl._rules.vectors import Vector, stacked
from byzccl.errors import InvalidArgument, called

__all__ = [
    "Adversary",
    "AttackInfo",
    "DefectiveCollectives",
    "DefectiveKernels",
    "ParameterInfo",
    "attacks",
    "canonical",
    "craft",
    "inject",
]


@dataclass(frozen=True)
class ParameterInfo:
    """One parameter of an attack."""

    name: str
    default: str
    """The default as text. A computed default is in angle brackets, such as "<drawn>"."""


@dataclass(frozen=True)
class AttackInfo:
    """One attack."""

    name: str
    description: str
    on_messages: bool
    """Whether the attack alters messages. Use it with `inject(deceit=...)`; craft() rejects it."""
    asks_rule: bool
    """Whether the attack tests its vectors against the receivers' rule (`rule=` of craft())."""
    parameters: tuple[ParameterInfo, ...]

    @property
    def signature(self) -> str:
        """The attack with all its defaults: "uniform(scale=1,seed=0)"."""
        inside = ",".join(f"{p.name}={p.default}" for p in self.parameters)
        return f"{self.name}({inside})" if inside else self.name


def attacks() -> tuple[AttackInfo, ...]:
    """Lists every attack, in the order of AttackKind in byzccl/attack.hpp."""
    return tuple(
        AttackInfo(name, text, on_messages, asks_rule, tuple(ParameterInfo(*p) for p in parameters))
        for name, text, on_messages, asks_rule, parameters in _C.attack_table()
    )


def craft(
    honest: Vector | Sequence[Vector],
    attack: str,
    *,
    n: int,
    f: int,
    rank: int,
    step: int = 0,
    rule: RuleLike | None = None,
    receiver: int = 0,
    weights: torch.Tensor | Sequence[float] | None = None,
) -> torch.Tensor:
    """Returns what the adversary at `rank` sends, given the honest vectors [h, ...].

    `honest` is a tensor or an array, or a list of h vectors, as aggregate() takes them. `attack` is
    text such as "alie(z=1.5)". The same arguments give a bitwise identical result.

    Raises InvalidArgument for an unknown attack or a bad parameter.

    Args:
        n: the number of ranks, or in gossip the size of the receiver's neighbourhood, h + f.
        f: the number of Byzantine ranks among them.
        rank: seeds the random values, together with `step`.
        rule: the receivers' rule, for optimal_alie and optimal_ipm. These attacks try 24
            candidates, each as f copies after the honest vectors, and send the one that moves the
            rule's output farthest from the honest mean. So n = h + f must satisfy the rule's bound.
            None means guarded_mean(f).
        receiver: dissensus only: the index of the honest vector that is the receiver's own.
        weights: dissensus only: the receiver's mixing weights [h + f]. Those of the honest vectors,
            including its own, come first and in order; those of its f Byzantine neighbours follow.
            None means equal weights, as in a complete graph.
    """
    vectors = stacked(honest, "honest", dicts=False).stack
    text = text_of(attack, "attack")
    known = (*_numbers(n, f, rank, step), *_receiver(rule, receiver, weights))
    return called(torch.ops.byzccl.craft, vectors, text, *known)


def _numbers(n: int, f: int, rank: int, step: int) -> tuple[int, int, int, int]:
    counts = (integer_of(count, name, 32) for count, name in ((n, "n"), (f, "f"), (rank, "rank")))
    return (*counts, integer_of(step, "step"))  # type: ignore[return-value]


def _receiver(
    rule: object, receiver: object, weights: object
) -> tuple[str | None, int, list[float]]:
    """Validates the arguments that describe the receiver, and converts them for the core."""
    text = None if rule is None else rule_text(rule)
    given = weights.tolist() if hasattr(weights, "tolist") else weights
    given = [] if given is None else given
    if not isinstance(given, (list, tuple)) or not all(isinstance(x, Real) for x in given):
        raise InvalidArgument(f"weights must be numbers [h + f], got {type_name(weights)}")
    try:
        return text, integer_of(receiver, "receiver", 32), [float(x) for x in given]
    except OverflowError:  # an integer that is too large for a float
        raise InvalidArgument("weights must be numbers [h + f], got one out of range") from None


class Adversary:
    """One rank's adversary in a training run: craft(), plus the history that `stale` needs."""

    def __init__(self, attack: str) -> None:
        """Raises InvalidArgument for an unknown attack, a message attack or a bad parameter."""
        self._core = _C.Adversary(text_of(attack, "attack"))

    def craft(
        self,
        honest: Vector | Sequence[Vector],
        *,
        n: int,
        f: int,
        rank: int,
        step: int = 0,
        rule: RuleLike | None = None,
        receiver: int = 0,
        weights: torch.Tensor | Sequence[float] | None = None,
    ) -> torch.Tensor:
        """Works like the function craft(). Call it once per step.

        A change of shape or dtype clears the history.
        """
        vectors = stacked(honest, "honest", dicts=False).stack.detach()
        known = (*_numbers(n, f, rank, step), *_receiver(rule, receiver, weights))
        return self._core.craft(vectors, *known)


def canonical(attack: str) -> str:
    """Returns the attack's text as the library prints it. Raises InvalidArgument."""
    return _C.canonical_attack(text_of(attack, "attack"))
