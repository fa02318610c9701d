# SPDX-License-Identifier: MIT
"""Applies a rule to the vectors that a node received, keeping the state that some rules need."""

from __future__ import annotations

import torch

from byzccl.errors import InvalidArgument
from byzccl.lab.systems.requests import Heard, QuorumLost
from byzccl.local import aggregate, explain
from byzccl.rule import core_rule


class Aggregator:
    """One node's rule, over the steps of a run."""

    def __init__(self, rule: str, previous: torch.Tensor | None = None) -> None:
        self.rule, self.previous = rule, previous

    def combine(
        self, heard: Heard, step: int, own: int | None = None
    ) -> tuple[torch.Tensor | None, tuple[int, ...]]:
        """The aggregate [d], or None where the rule fails closed, and the nodes without weight.

        Raises QuorumLost if there are too few rows for the rule.
        """
        rows = heard.rows
        previous = self.previous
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
    try:
        core_rule(rule).plan(rows)
    except InvalidArgument as error:
        raise InvalidArgument(f"rule {rule}: {error}") from None
