# SPDX-License-Identifier: MIT
"""Experts: parameters whose gradients only some of a model's ranks reduce together.

The other parameters are called dense. Their voters are those of the model, which the watch follows.
"""

from __future__ import annotations

import logging
import re
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from math import isfinite
from statistics import median_low

from byzccl import _C
from byzccl._collectives import capture
from byzccl._collectives.communicator import Communicator
from byzccl._messages import say
from byzccl._monitor.watch.rule_traits import protects, tolerated
from byzccl.errors import Error, InvalidArgument
from byzccl.fsdp._selections import Selections
from byzccl.options import LEAST_MAJORITY, StepOptions

_RECENT_STEPS = 5
_PEAK_HALF_LIFE = 512
"""Both are those of the step's budget (docs/rules.md, section 10)."""


def check_vote(step: StepOptions) -> None:
    """Raises InvalidArgument unless this rank votes like all others."""
    if step.weights is not None or not step.participating:
        raise InvalidArgument(
            "weights and participating do not apply under expert parallelism, because an expert's "
            "gradient comes from the tokens of several ranks. Scale each rank's loss instead"
        )


def _refuse_capture() -> None:
    raise capture.refusal("of parameters that are sharded over several process groups")


def _with_lower_f(rule: str, n: int) -> Iterator[str]:
    """Yields the rule itself, and then its forms for fewer and fewer bad voters among n."""
    yield rule
    for f in range(min(tolerated(rule, n), n // 2), 0, -1):
        yield re.sub(r"\bf=\d+", f"f={f}", rule)


def announce(parts: Sequence[tuple[int, int, str]]) -> None:
    """Logs the guarded share of a model, whose parts each have elements, voters and a rule."""
    total = max(1, sum(elements for elements, _, _ in parts))
    guarded = sum(elements for elements, n, rule in parts if protects(rule, n))
    has_too_few = any(elements and n < LEAST_MAJORITY for elements, n, _ in parts)
    listed = (
        f"{elements / total:.1%} have " + (f"{n} voters, under {rule}" if n > 1 else "one voter")
        for elements, n, rule in parts
    )
    values = {
        "share": f"{guarded / total:.1%}",
        "parts": "; ".join(listed),
        "case": "too few" if has_too_few else "enough",
    }
    code = "guarded-share"
    say(code, None, logging.WARNING if has_too_few else logging.INFO, **values)


class ExpertSelections(Selections):
    """The selections among the ranks that hold the same experts, in the steps of `dense`."""

    def __init__(self, dense: Selections, among: Communicator, communicator: Communicator) -> None:
        """`among` is the communicator of `dense`."""
        self.communicator, self._dense = communicator, dense
        self._recipe = dense.rule if dense.step._is_recipe else None
        parts = communicator._options.parts
        n, voter = communicator.size // parts, communicator.rank // parts
        step = dense.step
        if n < LEAST_MAJORITY:
            step = replace(step, history=False, history_seed=None)
        super().__init__(dense.rule, n, voter, communicator._options, step)
        self._widened_rule = self.rule if dense._widened_rule else None
        self._isolating_rule = self.rule if dense._isolating_rule else None
        self.passes = dense.passes
        self.before_capture = _refuse_capture
        self.ranks = [among.global_ranks.index(rank) for rank in communicator.global_ranks]
        """For each rank of `communicator`, its rank in `among`."""
        self.dense_voters = [
            {rank // among._options.parts for rank in self.ranks[first : first + parts]}
            for first in range(0, communicator.size, parts)
        ]
        """For each voter, those of `dense` to which its ranks belong."""
        self._unread: deque[tuple[_C.Pending, list[_C.Pending]]] = deque()
        self._reaches: deque[float] = deque(maxlen=_RECENT_STEPS)
        self._passed = 0.0
        """The typical reach whose budget would cover the dense outliers that have passed lately."""

    def use_rule(self, rule: _C.Rule) -> None:
        """Takes the model's rule with an f that fits these voters, or else that of a recipe."""
        for text in () if rule.text == self._recipe else _with_lower_f(rule.text, self.n):
            with suppress(InvalidArgument):
                super().use_rule(_C.Rule(text))
                return
        threat = self.step.against if self.n >= LEAST_MAJORITY else None
        super().use_rule(_C.Rule(_C.rule_against(threat or "faults", self.n)))

    def ballot(self, communicator: int = 0, name: str = "") -> _C.Ballot:
        """Ignores the ranks that the model ignores, as far as the rule can do without them."""
        ignored = self._dense.watched.ignored
        rows = [row for row, voters in enumerate(self.dense_voters) if voters.intersection(ignored)]
        most = tolerated(self.rule, self.n) if protects(self.rule, self.n) else 0
        self.watched.ignore(rows[:most])
        return super().ballot(communicator, name)

    def begin_step(self) -> None:
        """Call it before that of `dense`."""
        if self._dense.of_step:
            self._unread.append(([*self._dense.of_step.values()][-1], [*self.of_step.values()]))
        # The reports of the newest step make the host wait for a GPU.
        if len(self._unread) > (self.communicator.device.type != "cpu"):
            with suppress(Error):  # The tally raises it.
                self._follow(*self._unread.popleft())
        super().begin_step()

    def _follow(self, dense: _C.Pending, own: Sequence[_C.Pending]) -> None:
        """Gives the experts the budget of the whole model.

        Their own gradients are no scale: if they are rarely used, most replicas send zeros or the
        gradient of a few tokens. Only reports are used here, so that all replicas decide alike.
        """
        last, reach = dense.report(), sum(each.report().typical_reach for each in own)
        self._reaches.append(reach if isfinite(reach) else 0)
        reach = last.typical_step_reach + median_low(self._reaches)
        self._passed *= 0.5 ** (1 / _PEAK_HALF_LIFE)
        # The experts' share of a rare sample may be above their ceiling, which has no pull.
        if last.widening > 1 and isfinite(passed := last.widening * reach):
            self._passed = max(self._passed, passed)
        self.budgets[0].lend(max(reach, self._passed) if isfinite(reach) else 0)

    def restart(self) -> None:
        """Follows the state that `dense` has just loaded. Experts have none in a checkpoint."""
        for kept in self.histories, self._unread, self._reaches:
            kept.clear()
        self._passed = 0.0
        self.tally.load(_C.StepStatistics(self.n).counts())
        super().begin_step()
        recent = self._dense.budgets[0].history()[0]
        self.budgets[0].load([median_low(recent)] if recent else [], (), 0.0)
