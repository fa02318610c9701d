# SPDX-License-Identifier: MIT
"""The findings of `python -m byzccl doctor`, line by line."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Finding:
    """One line of the findings."""

    section: str
    name: str
    value: str
    problem: str = ""
    """A fault or a possible improvement; empty if there is none."""
    remedy: str = ""
    broken: bool = False
    """Whether the problem keeps the library from working."""


def tried(section: str, name: str, trial: Callable[[], str], remedy: str) -> Finding:
    """Runs `trial`, and returns a finding with its result or with the error that it raises."""
    try:
        return Finding(section, name, trial())
    except Exception as error:
        return Finding(section, name, "fails", f"{name}: {error}", remedy, broken=True)
