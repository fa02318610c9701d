# SPDX-License-Identifier: MIT
"""What a check says about a rank or a collective, and the advice that follows."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

NO_RANK = -1
"""The rank of a verdict on a collective."""

SELFTEST = "Run `byzccl doctor --selftest` on the same hosts, under the same launcher"


@dataclass(frozen=True)
class Verdict:
    """The outcome of a verification, probe or replay for one rank. All ranks have the same.

    The verdict "collective" blames no device. Its `rank` and `job_rank` are -1, and its `host` and
    `gpu` are empty.
    """

    step: int
    rank: int
    """The rank in the process group, or in the mesh under HSDP or tensor parallelism."""
    host: str
    gpu: str
    """The GPU's UUID, as `nvidia-smi -L` lists it; empty on the CPU."""
    outcome: str
    """One of "healthy", "data", "software", "transient", "device", "collective" and
    "inconclusive". docs/guide/rollout.md says what to do about each."""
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
    device; None if there is none. docs/guide/rollout.md says what that proves."""
    last_clean_time: float | None = None
    """A Unix time before that step's update, to compare with a checkpoint's; None if unknown."""
    differing_ranks: tuple[int, ...] = ()
    """The ranks of the job whose result of a collective differs from most. The cause may be on
    another rank."""


class WrongCollective(Protocol):
    """What the verifier reports about a collective."""

    @property
    def step(self) -> int: ...
    @property
    def name(self) -> str: ...
    @property
    def group(self) -> str: ...
    @property
    def dtype(self) -> str: ...
    @property
    def elements(self) -> int: ...
    @property
    def job_ranks(self) -> Sequence[int]: ...
    @property
    def reason(self) -> str: ...
    @property
    def recurs(self) -> bool: ...


class Finding(NamedTuple):
    """The part of a Verdict that the evidence gives."""

    outcome: str
    reason: str
    parameter: str = ""
    is_quiet: bool = False
    """Whether it needs no warning, because it is a matter of chance or follows from another."""
    operator: str = ""


def date(seconds: float) -> str:
    """Rounds down, so that the text is never later than the time."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(min(max(0, seconds), 2**35)))


def advice(step: int | None, seconds: float | None, *, has_device: bool = True) -> str:
    """Says where to restart, given the last clean step and its time."""
    said = "Restart without it, from a checkpoint" if has_device else "Restart from a checkpoint"
    if step is None:
        start = "its work in the job" if has_device else "the job's work on these hosts"
        return f"{said} that is older than {start}: no passed check is on record"
    said += f" of step {step} or earlier, when all ranks last passed a check"
    return said if seconds is None else f"{said} (saved before {date(seconds)})"


def caveat(unseen: str) -> str:
    """Returns a remark to follow a statement about the clean step."""
    return unseen and f". The checks have not seen {unseen}"


def unit(step: int | None, reductions: int) -> str:
    """Returns a remark to follow advice(), if a step of the optimizer has several reductions."""
    if not step or reductions <= 1:
        return ""
    return (
        f". These steps count reductions, of which this job has about {reductions} for each step "
        "of its optimizer"
    )
