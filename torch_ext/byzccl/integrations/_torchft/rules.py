# SPDX-License-Identifier: MIT
"""Chooses the algorithm, and the rule for each quorum and kind of step."""

from __future__ import annotations

from typing import Any

import torch

from byzccl import _C
from byzccl._base.arguments import text_of
from byzccl._monitor.watch.rule_traits import alters_only_outliers
from byzccl._rules.rule import RuleLike, core_rule
from byzccl._training import setting
from byzccl.errors import InvalidArgument
from byzccl.integrations._torchft.sums import Content, GatheredSums, SketchedSums, Sums
from byzccl.options import (
    CommunicatorOptions,
    StepOptions,
    recipe_against,
)

OUTER_THRESHOLD = 2
"""The changes of many local steps lie at much more even distances than single gradients do."""

_MANY_STEPS = 10
"""With fewer local steps, healthy groups sometimes exceed OUTER_THRESHOLD."""


class Rules:
    def __init__(self, rule: RuleLike | None, against: str | None, ceiling: float | None) -> None:
        chosen = setting.resolved({"rule": rule, "against": against})
        self.step = StepOptions(
            against=chosen.get("against", against),
            ceiling=ceiling,
            _checks_result=True,
            _is_recipe=rule is None,
        )
        self.step._check_ceiling()
        self.given_rule = None if rule is None else core_rule(rule).text
        """None if the recipe chooses a rule for each quorum."""
        self.local_steps = 0
        """The steps between two outer steps; 0 before the first one."""

    def rule_for(self, content: Content, n: int) -> str:
        if self.given_rule is not None:
            return self.given_rule
        assert self.step.against is not None
        rule = _C.rule_against(self.step.against, max(1, n))
        if content != "gradients" and self.has_low_threshold() and alters_only_outliers(rule):
            return core_rule(f"{rule.removesuffix(')')},threshold={OUTER_THRESHOLD})").text
        return rule

    def has_low_threshold(self) -> bool:
        is_chosen = self.given_rule is None and self.step.against == "faults"
        return is_chosen and self.local_steps >= _MANY_STEPS


def sums_for(manager: Any, rules: Rules, algorithm: str | None, sketch_seed: int | None) -> Sums:
    against = rules.step.against
    chosen = {} if against is None else recipe_against(against)
    # Gathering trusts no other group, so it stands in for every other algorithm.
    if chosen.get("algorithm") == "sketched":
        algorithm = "sketched" if algorithm is None else algorithm
        sketch_seed = chosen["sketch_seed"] if sketch_seed is None else sketch_seed
    rules.rule_for("gradients", manager._min_replica_size)  # The threat may need more groups.
    if algorithm is None:
        # Each rank gets all vectors in a ring too. These options reject a sketch_seed.
        options = CommunicatorOptions(
            "ring", integrity="none", sketch_seed=sketch_seed, planned=False
        )
        return GatheredSums(manager._pg, rules.rule_for, options)
    if text_of(algorithm, "algorithm") != "sketched":
        raise InvalidArgument(
            f'algorithm must be "sketched" or None under torchft, got {algorithm!r}'
        )
    options = CommunicatorOptions(
        algorithm, manager._timeout, "none", sketch_seed=sketch_seed, planned=False
    )
    # The Manager would catch a later error and skip every step.
    n = manager._min_replica_size
    rule = rules.rule_for("gradients", n)
    try:
        core_rule(rule).plan(n)
    except InvalidArgument as error:
        raise InvalidArgument(f"min_replica_size={n} does not suit the rule: {error}") from None
    try:
        core_rule(rule).check_ranks(n, options._core())
    except InvalidArgument as error:
        raise InvalidArgument(
            f"the algorithm sketched cannot run {rule}: leave out `algorithm` and `against`, or "
            "use a rule whose result is one weighted sum, such as clipped_mean(f=1)"
        ) from error
    device = torch.device("cuda" if "nccl" in manager._pg.getBackendName() else "cpu")
    return SketchedSums(rules.rule_for, options, device, rules.step, rules.step._widens)
