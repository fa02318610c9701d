# SPDX-License-Identifier: MIT
"""What a suspect did, in words."""

from __future__ import annotations

import math

from byzccl.suspicion import Cause, Limits, RankRecord, Sight, Spell


def reason(record: RankRecord, m: int) -> str:
    """Why it has become a suspect, as the rest of a sentence."""
    times = record.times_farther
    if math.isfinite(times):
        said = f"is {_farther(times)}"
    elif math.isfinite(record.reach):
        said = "differs from most, which are equal"
    else:
        said = "sent a gradient that is not finite"
        if not record.bad_parameter:
            said += " or cannot be squared"
            if record.deviating_parameter:
                said += f" in {record.deviating_parameter}"
        else:
            said += f", first in {record.bad_parameter}"
            if record.bad_bucket is not None:
                said += f" (bucket {record.bad_bucket})"
            if record.bad_parameters > 1:
                said += f" of {record.bad_parameters} parameters"
    return f"{said}, {_ordinal(record.recently)} time in {m} steps"


def reason_for(cause: Cause, record: RankRecord, limits: Limits) -> str:
    """Why it has become a suspect by that criterion, and where, as the rest of a sentence."""
    if cause == "zeros":
        count = f"{_ordinal(record.zeros)} time in {limits.m} steps"
        return f"sent a gradient that is exactly zero, {count}"
    if cause == "rare":
        count = f"{_ordinal(record.huge_outliers)} time in {limits.long:,} steps"
        said = f"is {_farther(record.times_farther)}, {count}"
    else:
        said = reason(record, limits.m)
    if record.deviating_parameter and math.isfinite(record.reach):
        said += f", and deviates most in {record.deviating_parameter}"
    return said


def not_enforced(rule: str, sight: Sight) -> str:
    """What the rule would have done to a suspect's gradient in a step, as a clause."""
    done = "left out" if sight.excluded else "limited" if sight.flagged else "accepted"
    return f"{rule} would have {done} its gradient, but is not enforced"


def lasting_reason(spell: Spell) -> str:
    """Why it is no suspect by chance, as the rest of a sentence."""
    return (
        f"was far out in {spell.steps} steps in a row, and in step {spell.last} "
        f"{_farther(spell.times_farther)}"
    )


def _farther(times: float) -> str:
    figure = f"{times:,.0f}" if times >= 10 else f"{times:.1f}"
    return f"{figure} times farther out than most"


def _ordinal(count: int) -> str:
    endings = {1: "st", 2: "nd", 3: "rd"}
    return f"{count}{'th' if count % 100 in (11, 12, 13) else endings.get(count % 10, 'th')}"
