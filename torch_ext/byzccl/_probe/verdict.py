# SPDX-License-Identifier: MIT
"""What a probe says about a rank."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True)
class Verdict:
    """The outcome of a probe or a replay for one rank. It is the same on all ranks."""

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


class Finding(NamedTuple):
    """The part of a Verdict that the evidence gives."""

    outcome: str
    reason: str
    parameter: str = ""
    is_quiet: bool = False
    """Whether it needs no warning, because it is a matter of chance or follows from another."""
