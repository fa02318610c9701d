# SPDX-License-Identifier: MIT
"""Default values that the environment or `against` overrides, unlike an equal argument."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from byzccl._inputs.variables import variable


class _Default:
    pass


class DefaultText(_Default, str):
    pass


class DefaultCount(_Default, int):
    pass


class DefaultNumber(_Default, float):
    pass


class DefaultFalse(_Default, int):  # Python does not allow a subclass of bool.
    def __repr__(self) -> str:
        return "False"


NEVER, EVERY, WARN = DefaultCount(0), DefaultCount(100), DefaultText("warn")
"""The defaults of `verify_every`, `every` and `on_fault`."""
RAISING = ("raise", "raise_if_damaged")
ON_FAULT = ("warn", *RAISING)


def is_default(value: object) -> bool:
    """Returns whether an argument was left out."""
    return isinstance(value, _Default)


def from_environment(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the environment's values for the arguments that were left out. Raises ValueError."""
    found: dict[str, Any] = {}
    if arguments.get("log") is None and (text := variable("BYZCCL_LOG")):
        found["log"] = text
    every = arguments.get("verify_every", NEVER)
    if is_default(every) and (text := variable("BYZCCL_VERIFY_EVERY")):
        least = min(every, 1)  # Only robustify works without verification.
        if not (text.isdecimal() and len(text) < 19 and int(text) >= least):
            raise ValueError(
                f"BYZCCL_VERIFY_EVERY must be a number of steps of at least {least}, got {text!r}"
            )
        found["verify_every"] = int(text)
    text = variable("BYZCCL_ON_FAULT")
    if is_default(arguments.get("on_fault", WARN)) and text:
        if text not in ON_FAULT:
            raise ValueError(f"BYZCCL_ON_FAULT must be one of {', '.join(ON_FAULT)}, got {text!r}")
        found["on_fault"] = text
    return found
