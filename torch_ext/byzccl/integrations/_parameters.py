# SPDX-License-Identifier: MIT
"""Adapts a rule to parameters, of which only the change since the last average is a rank's own.

A rule that uses only distances and order treats parameters as it would treat their changes. The
others measure from zero, and would shrink the model, so they get the differences from a center. The
center comes from the same vectors: a rank that has just joined does not know the last average.
"""

from __future__ import annotations

from byzccl import _C
from byzccl._monitor.watch.rule_traits import tolerated
from byzccl._rules.report import Report
from byzccl._rules.rule import core_rule

_FROM_ZERO = {"arc", "centered_clipping", "cge", "clip", "clipped_mean"}


def measuring_rule(rule: str, n: int) -> str:
    """Returns the guarded_mean that tolerates as many of n vectors as `rule`."""
    return f"guarded_mean(f={min(tolerated(rule, n), (n - 1) // 2)})"


def center_rule(rule: str, n: int) -> str | None:
    """Returns the rule that finds the center of n vectors, or None if `rule` needs no center."""
    terms = core_rule(rule).terms
    needs_one = any(name in _FROM_ZERO and not given.get("centered") for name, given in terms)
    return measuring_rule(rule, n) if needs_one else None


def spoils_parameters(report: Report | _C.Report) -> bool:
    """Returns whether the ranks must keep their own parameters instead of this result.

    Zeros would erase the model, and an error that a gradient can bear may be as large as the model.
    """
    return report.enforced and (report.check.wrong or report.check.discarded)
