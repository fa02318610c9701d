# SPDX-License-Identifier: MIT
"""Wraps an honest node's role in a fault: silence, delay or a crash."""

from __future__ import annotations

from typing import Any

from byzccl.lab import fault
from byzccl.lab.systems.requests import AllReduce, Crash, Pause, Publish, Role


def faulty(role: Role, text: str) -> Role:
    """Runs `role` under the fault `text`: its messages are dropped or delayed, or it crashes."""
    name, number = fault.parse(text)
    answer: Any = None
    while True:
        try:
            request = role.throw(answer) if isinstance(answer, Exception) else role.send(answer)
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
