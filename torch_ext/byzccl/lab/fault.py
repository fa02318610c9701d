# SPDX-License-Identifier: MIT
"""Faults that do not alter values: a node is silent, crashes or is slow."""

from __future__ import annotations

from byzccl.lab.named import form

FAULTS = {"silent": (), "crash": ("step",), "slow": ("seconds",)}
"""`silent` never sends, `crash` stops at the given step, `slow` waits before each message."""


def is_fault(text: str) -> bool:
    return text.partition("(")[0].strip() in FAULTS


def parse(text: str) -> tuple[str, float]:
    """Returns the fault's name and its parameter, or 0 if it has none. Raises ValueError."""
    name, numbers = form(text, "fault", FAULTS)
    number = next(iter(numbers.values()), 0.0)
    if number < 0:
        raise ValueError(f"{text}: the number must not be negative")
    return name, number
