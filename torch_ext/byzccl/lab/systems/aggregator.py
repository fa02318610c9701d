# SPDX-License-Identifier: MIT
"""Applies a rule to the vectors that a node received, keeping the state that some rules need."""

from __future__ import annotations

import torch

from byzccl._rules.history import HistoryFilter
from byzccl._rules.local import aggregate, explain
from byzccl._rules.report import Report
from byzccl._rules.rule import core_rule
from byzccl.errors import InvalidArgument
from byzccl.lab.experiment import Experiment
from byzccl.lab.named import is_function
from byzccl.lab.systems.nodes import Nodes
from byzccl.lab.systems.requests import Heard, QuorumLost
from byzccl.lab.systems.user_function import RULE_KEYWORDS, UserFunction


class Aggregator:
    """One node's rule, over the steps of a run."""

    def __init__(self, nodes: Nodes, senders: tuple[int, ...] = ()) -> None:
        """`senders` are the nodes whose histories are kept, if the experiment has the filter."""
        e = nodes.experiment
        self.e, self.rule, self.module_at = e, e.rule_text, nodes.module_at
        self.previous: torch.Tensor | None = None
        self.function = UserFunction(e.rule, RULE_KEYWORDS) if is_function(self.rule) else None
        self.senders, self.history_filter = senders, history_filter_of(e)

    def combine(
        self, heard: Heard, step: int, model: torch.Tensor, own: int | None = None
    ) -> tuple[torch.Tensor | None, tuple[int, ...]]:
        """The aggregate [d], or None where the rule fails closed, and the nodes without weight.

        `model` [d] is the receiver's, from before the step.

        Raises QuorumLost if there are too few rows for the rule, and ValueError if a user's fails.
        """
        if self.history_filter is not None:
            return self._filtered(self.history_filter, heard, step)
        rows = heard.rows
        previous = self.previous
        if self.function is not None:
            assert self.module_at is not None
            module = self.module_at(model) if "model" in self.function.accepted else None
            self.previous = self.function(
                rows, (self.e.seed, step), f=self.e.declared_f, step=step, own=own,
                previous=previous, model=module,
            )  # fmt: skip
            return self.previous, ()
        try:
            core_rule(self.rule).plan(len(rows))
        except InvalidArgument as error:
            raise QuorumLost(f"{len(rows)} answers are too few: {error}") from None
        report = explain(rows, self.rule, own=own, step=step, previous=previous)
        if report.failed:
            return None, ()
        result = aggregate(rows, self.rule, own=own, step=step, previous=previous)
        self.previous = result
        return result, _without_weight(heard.nodes, report)

    def _filtered(
        self, history: HistoryFilter, heard: Heard, step: int
    ) -> tuple[torch.Tensor | None, tuple[int, ...]]:
        # A history belongs to a row, so a silent sender keeps its row, as one of the f broken ones.
        rows = heard.rows.new_full((len(self.senders), heard.rows.size(1)), torch.nan)
        rows[[self.senders.index(node) for node in heard.nodes]] = heard.rows
        result = history.aggregate(rows, self.rule, step)
        report = history.report
        assert report is not None
        return (None, ()) if report.failed else (result, _without_weight(self.senders, report))


def _without_weight(nodes: tuple[int, ...], report: Report) -> tuple[int, ...]:
    return tuple(nodes[row] for row in rows_without_weight(report))


def rows_without_weight(report: Report) -> list[int]:
    """Rules that decide for each coordinate report no weights, but their filter still counts."""
    return sorted({*report.filtered, *(k for k, w in enumerate(report.weights) if w == 0)})


def history_filter_of(e: Experiment) -> HistoryFilter | None:
    """A new filter for one receiver, if the experiment has one."""
    return HistoryFilter(seed=e.seed) if e.history else None


def check_rule(rule: str, rows: int) -> None:
    """Raises InvalidArgument if `rule` cannot take so many rows: its message has the bound."""
    if is_function(rule):
        return
    try:
        core_rule(rule).plan(rows)
    except InvalidArgument as error:
        raise InvalidArgument(f"rule {rule}: {error}") from None
