# SPDX-License-Identifier: MIT
"""Faults that do not alter values: a node is silent, crashes or is slow."""

from __future__ import annotations

from typing import Any

from byzccl.lab.named import form
from byzccl.lab.systems.requests import AllReduce, Crash, Pause, Publish, Role, advance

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


def faulty(role: Role, text: str) -> Role:
    """Runs `role` under the fault `text`: its messages are dropped or delayed, or it crashes."""
    name, number = parse(text)
    answer: Any = None
    while True:
        try:
            request = advance(role, answer)
        except StopIteration:
            return
        answer = None
        if name == "crash" and getattr(request, "step", -1) >= number:
            yield Crash()
            return
        if name == "silent" and isinstance(request, Publish):
            continue
        if name == "slow" and isinstance(request, (Publish, AllReduce)):
            yield Pause(number)
        try:
            answer = yield request
        except Exception as error:  # from the engine: Overtaken or QuorumLost
            answer = error
