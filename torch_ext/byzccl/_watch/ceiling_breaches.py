# SPDX-License-Identifier: MIT
"""The source that warns of a step in which more than f gradients are above the ceiling.

The rule measures outliers against the typical reach of the same step. More than f huge gradients
raise that reach itself, so none of them is flagged, and only the earlier steps show the jump.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from byzccl._health.findings import Finding, Notice
from byzccl._health.monitor import Monitor, Source, Step
from byzccl._watch.rule_traits import tolerated

# These follow the rule's own ceiling (docs/rules.md, section 10). Reaches are squared distances.
_CEILING, _FILTER_CEILING = 500, 1000
_LASTING_CEILING, _LASTING_GROWTH, _LASTING_DECAY = 100, 4, 0.999
_FIRST_STEPS = 5
"""Gradients may grow by any factor in so many steps, as they do behind a layer of zeros."""


class CeilingBreaches(Source):
    name = "ceiling"
    is_of_subgroup = True

    def __init__(self, ceiling: float | None) -> None:
        self._ceiling = ceiling
        self._steps, self._usual, self._lasting = 0, 0.0, 0.0

    def resume(self, counters: Mapping[str, int]) -> None:
        self._steps = 0

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        last = step.reductions[-1].report
        if last.widening:
            reach, ceiling = last.typical_step_reach, self._ceiling or _CEILING
        elif last.filter_limit:
            reach = sum(each.typical_reach for each in step.reports)
            ceiling = self._ceiling or _FILTER_CEILING
        else:
            return
        if not 0 < reach < math.inf:
            return
        usual, lasting, self._usual = self._usual, self._lasting, reach
        self._steps += 1
        if self._steps <= _FIRST_STEPS:
            self._lasting = reach
            return
        self._lasting = max(_LASTING_DECAY * lasting, min(reach, _LASTING_GROWTH * lasting))
        is_breach = reach > max(ceiling**2 * usual, _LASTING_CEILING * lasting)
        if is_breach and not any(each.failed or each.check.discarded for each in step.reports):
            values = {"factor": math.sqrt(reach / usual), "f": tolerated(last.rule, last.n)}
            yield Notice("too-many-above-ceiling", step.number, values)
