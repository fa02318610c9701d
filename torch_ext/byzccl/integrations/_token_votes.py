# SPDX-License-Identifier: MIT
"""Turns the ranks' token counts into weights and participation.

If a framework divides each rank's loss by the tokens of all ranks, a gradient grows with its count.
Each rank therefore scales its gradient, and votes with the inverse of that scale as its weight. The
weighted mean is then the framework's own gradient (docs/rules.md, section 6).
Ranks that share a vote, as those of a replica do, all use the sum of their counts.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from byzccl import _C
from byzccl._messages import say
from byzccl._monitor.watch.rule_traits import alters_only_outliers
from byzccl._rules.rule import core_rule
from byzccl._training.robust import Robust
from byzccl.errors import InvalidArgument

WEIGHT_CAP = 1e9
"""The frameworks trust each rank's count, and a cap that applies changes a healthy gradient."""

_NOISE = 4
"""A mean over few tokens is noisy, so it is shrunk to this many times the variance of the median
rank's. Its weight grows to make up for that."""


def _weights_of(counts: Sequence[int], voters: Sequence[int], carries_count: bool) -> list[float]:
    """Returns the weight of each voter, from the count and the voter of each rank."""
    sums = [0.0] * (max(voters) + 1)
    for count, voter in zip(counts, voters, strict=True):
        sums[voter] += count if carries_count else count > 0
    if not (carries_count and any(sums)):
        return sums
    few = statistics.median_low(filter(None, sums)) / _NOISE
    return [max(count, math.sqrt(count * few)) for count in sums]


class TokenVotes:
    """Sets the vote of one rank's Robust."""

    def __init__(self, robust: Robust) -> None:
        self._robust = robust
        first = robust._communicators[0]
        self._is_planned = first._options.planned
        self._has_subgroups = first._subgroups > 1
        self._speaks = first.rank == 0
        self._has_warned = False
        self.voter = first.rank * robust._voters // first.size
        """The index of the voter to which this rank belongs."""

    @contextmanager
    def cast(
        self, counts: Sequence[int], voters: Sequence[int], carries_count: bool
    ) -> Iterator[float]:
        """Votes in the reductions of this context, and yields the scale of this rank's gradient.

        `counts` has the tokens of every rank, and `voters` its voter. Without `carries_count`, each
        gradient is the mean over its rank's own tokens.
        """
        robust, weights = self._robust, _weights_of(counts, voters, carries_count)
        rule, participating = robust.rule, robust.participating
        # Weights that the program has set take precedence. A scale would reach the experts of other
        # ranks, where no weight can undo it.
        is_fixed = robust.weights is not None or robust._has_experts
        if is_fixed or min(weights) == max(weights) or not self._prepare(weights):
            yield 1
            return
        own = weights[self.voter]
        if core_rule(robust.rule).takes_weights(min(len(weights), _C.most_vectors)):
            robust.weights = own
        elif not self._is_planned:  # With plans, a rank can stay out only by its weight.
            robust.participating = participating and own > 0
        try:
            yield statistics.fmean(weights) / own if own else 1
        finally:
            robust.weights, robust.participating = None, participating
            if robust.rule != rule:
                robust.rule = rule

    def _prepare(self, weights: Sequence[float]) -> bool:
        """Returns whether the weights can apply. It replaces a rule that needs more votes."""
        robust, voters = self._robust, sum(weight > 0 for weight in weights)
        if self._has_subgroups or (
            robust.against == "faults" and alters_only_outliers(robust.rule)
        ):
            return True  # The core lowers f.
        try:
            core_rule(robust.rule).plan(voters)
        except InvalidArgument:
            rule = robust.rule
            if robust.against == "attackers":  # A plain mean would give an attacker the step.
                self._warn("zeros", voters, len(weights), rule)
                return False
            robust.rule = _C.rule_against("faults", voters)
            self._warn("replaced", voters, len(weights), rule)
        return True

    def _warn(self, case: str, voters: int, size: int, rule: object) -> None:
        if not self._has_warned and self._speaks:
            used = self._robust.rule
            say("uneven-tokens", case=case, voters=voters, size=size, rule=rule, replacement=used)
        self._has_warned = True
