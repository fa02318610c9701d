# SPDX-License-Identifier: MIT
"""Applies a rule to the vectors that a node received, keeping the state that some rules need."""

from __future__ import annotations

import torch

from byzccl.errors import InvalidArgument
from byzccl.lab.experiment import Experiment
from byzccl.lab.named import is_function
from byzccl.lab.systems.requests import Heard, QuorumLost
from byzccl.lab.systems.user_function import RULE_KEYWORDS, UserFunction
from byzccl.local import aggregate, explain
from byzccl.rule import core_rule


class Aggregator:
    """One node's rule, over the steps of a run."""

    def __init__(self, e: Experiment) -> None:
        self.e, self.rule = e, e.rule_text
        self.previous: torch.Tensor | None = None
        self.function = UserFunction(e.rule, RULE_KEYWORDS) if is_function(e.rule) else None

    def combine(
        self, heard: Heard, step: int, own: int | None = None
    ) -> tuple[torch.Tensor | None, tuple[int, ...]]:
        """The aggregate [d], or None where the rule fails closed, and the nodes without weight.

        Raises QuorumLost if there are too few rows for the rule, and ValueError if a user's fails.
        """
        rows = heard.rows
        previous = self.previous
        if self.function is not None:
            self.previous = self.function(
                rows, (self.e.seed, step), f=self.e.declared_f, step=step, own=own,
                previous=previous,
            )  # fmt: skip
            return self.previous, ()
        try:
            report = explain(rows, self.rule, own=own, step=step, previous=previous)
        except InvalidArgument as error:
            raise QuorumLost(f"{len(rows)} answers are too few: {error}") from None
        if report.failed:
            return None, ()
        result = aggregate(rows, self.rule, own=own, step=step, previous=previous)
        self.previous = result
        left_out = tuple(
            node for node, weight in zip(heard.nodes, report.weights, strict=False) if weight == 0
        )
        return result, left_out


def check_rule(rule: str, rows: int) -> None:
    """Raises InvalidArgument if `rule` cannot take so many rows: its message has the bound."""
    if is_function(rule):
        return
    try:
        core_rule(rule).plan(rows)
    except InvalidArgument as error:
        raise InvalidArgument(f"rule {rule}: {error}") from None
