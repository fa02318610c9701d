# SPDX-License-Identifier: MIT
"""What a check says about a rank or a collective."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

NO_RANK = -1
"""The rank of a verdict on a collective."""


@dataclass(frozen=True)
class Verdict:
    """The outcome of a verification, probe or replay for one rank. All ranks have the same.

    The verdict "collective" blames no device. Its `rank` and `job_rank` are -1, and its `host` and
    `gpu` are empty. The same holds for "damage", which only a DamagedModelError has.
    """

    step: int
    rank: int
    """The rank in the process group, or in the mesh under HSDP or tensor parallelism."""
    host: str
    gpu: str
    """The GPU's UUID, as `nvidia-smi -L` lists it; empty on the CPU."""
    outcome: str
    """One of "healthy", "data", "software", "transient", "device", "collective", "damage" and
    "inconclusive". docs/reference/messages.md says what to do about each."""
    reason: str
    """The evidence, as written in the log."""
    parameter: str = ""
    """The first parameter that the error has reached; empty if there is none."""
    job_rank: int | None = None
    """The rank in the whole job, as messages show it."""
    operator: str = ""
    """The operator or collective whose result was wrong, if verification has found the error."""
    last_clean_step: int | None = None
    """The last step at which every rank passed a check, before the first error of any faulty
    device; None if there is none. docs/guide/operations.md says what that proves."""
    last_clean_time: float | None = None
    """A Unix time before that step's update, to compare with a checkpoint's; None if unknown."""
    differing_ranks: tuple[int, ...] = ()
    """The ranks of the job whose result of a collective differs from most. The cause may be on
    another rank."""
    last_clean_optimizer_step: int | None = None
    """The optimizer steps before `last_clean_step`, which under robustify counts reductions. Resume
    from a checkpoint with at most that many. None if they were not counted."""
    not_covered: tuple[str, ...] = ()
    """What the checks say nothing about, such as "CUDA graph replays"."""


class Diagnosis(NamedTuple):
    """The part of a Verdict that the evidence gives."""

    outcome: str
    reason: str
    parameter: str = ""
    is_quiet: bool = False
    """Whether it needs no warning, because it is a matter of chance or follows from another."""
    operator: str = ""


class Standing(NamedTuple):
    """A verdict that holds, with its message."""

    verdict: Verdict
    code: str
    said: str
    stops: bool
    """Whether `on_fault="raise"` stops the job for it."""
    is_damage: bool = False
    """Whether only a checkpoint can help, so that "raise_if_damaged" stops the job too."""
