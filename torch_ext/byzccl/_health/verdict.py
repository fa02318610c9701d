# SPDX-License-Identifier: MIT
"""What a check says about a rank."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

# Clauses of the warning about a faulty device, which the readers of the run log look for.
LEFT_OUT = "; its gradient no longer counts"
OWNS_SHARD = "; it still owns a shard of the parameters, and can destroy the model"
UNIT = ". These steps count reductions, of which"


@dataclass(frozen=True)
class Verdict:
    """The outcome of a verification, probe or replay for one rank. All ranks have the same."""

    step: int
    rank: int
    """The rank in the process group, or in the mesh under HSDP or tensor parallelism."""
    host: str
    gpu: str
    """The GPU's UUID, as `nvidia-smi -L` lists it; empty on the CPU."""
    outcome: str
    """One of "healthy", "data", "software", "transient", "device" and "inconclusive", as
    docs/guide/probe.md describes them."""
    reason: str
    """The evidence, as written in the log."""
    parameter: str = ""
    """The first parameter that the error has reached; empty if there is none."""
    job_rank: int | None = None
    """The rank in the whole job, as messages show it."""
    operator: str = ""
    """The operator whose result was wrong, if verification has found the error."""
    last_clean_step: int | None = None
    """The last step at which every rank passed a check, before the first error of any faulty
    device; None if there is none. docs/guide/rollout.md says what that proves."""


class Finding(NamedTuple):
    """The part of a Verdict that the evidence gives."""

    outcome: str
    reason: str
    parameter: str = ""
    is_quiet: bool = False
    """Whether it needs no warning, because it is a matter of chance or follows from another."""
    operator: str = ""


def advice(last_clean_step: int | None) -> str:
    """Says what to do about a faulty device."""
    restart = "Restart without it, from a checkpoint"
    if last_clean_step is None:
        return f"{restart} that is older than its work in the job: no passed check is on record"
    return f"{restart} of step {last_clean_step} or earlier, when all ranks last passed a check"
