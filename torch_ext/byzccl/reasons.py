# SPDX-License-Identifier: MIT
"""What a suspect did, in words."""

from __future__ import annotations

import math

from byzccl.suspicion import RankRecord, Spell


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
        else:
            said += f", first in {record.bad_parameter}"
            if record.bad_bucket is not None:
                said += f" (bucket {record.bad_bucket})"
            if record.bad_parameters > 1:
                said += f" of {record.bad_parameters} parameters"
    return f"{said}, {_ordinal(record.recently)} time in {m} steps"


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
