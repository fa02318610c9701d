# SPDX-License-Identifier: MIT
"""The report of what a rank has verified."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Verified:
    """What this rank has verified so far. The dicts count calls by the name of the operator.

    A launch of a kernel of Inductor or Triton counts as the operator "byzccl_launch::KERNEL", or as
    "byzccl_tentative::KERNEL" if its failure would be inconclusive.
    """

    steps: int
    verified: dict[str, int]
    unknown: dict[str, int]
    """They compute something, but are not known to be pure; see byzccl.declare_pure."""
    skipped: dict[str, int]
    """An error or a lack of memory has prevented the check."""
    failed: dict[str, int]
    """A result was wrong."""
    unrepeatable: dict[str, int]
    """A deterministic kernel differed from itself, but only within rounding."""
    in_part: int
    """The verified calls whose results were not all compared."""
    in_backward: int
    """The verified calls of backward passes."""
    verified_bytes: float
    """The size of the operands of the verified calls, as far as their results were compared."""
    other_bytes: float
    """The size of all other operands."""
    evidence: dict[str, str]
    """For each operator in `failed` or `unrepeatable`, its operands and the size of an error."""
    skip_reason: str
    """Why the last call in `skipped` was skipped."""
    unseen: dict[str, int] = field(default_factory=dict)
    """What the checks have not seen, such as "CUDA graph replays", and how often."""
    collectives: dict[str, int] = field(default_factory=dict)
    """The verified collectives of all ranks. A call counts once for each rank that has made it."""
    unverified_collectives: dict[str, int] = field(default_factory=dict)
    """The other ones, by name and reason, such as "all_reduce: its tensors are not dense"."""
    unsampled_bytes: float = 0
    """The part of `other_bytes` from the calls `in_part`."""

    @property
    def share(self) -> float:
        """The verified share of the bytes of all operands that were seen, from 0 to 1."""
        return self.verified_bytes / max(1.0, self.verified_bytes + self.other_bytes)

    def __str__(self) -> str:
        steps = "1 step" if self.steps == 1 else f"{self.steps:,} steps"
        said = (
            f"{sum(self.verified.values()):,} operators were verified in {steps}, with "
            f"{100 * self.share:.0f} % of the operands' bytes"
        )
        if self.unseen:
            said += f" that were seen; the checks have not seen {', '.join(self.unseen)}"
        if self.in_part:
            said += f"; {self.in_part:,} were too large to compare all of their results"
        if self.unknown:
            names = ", ".join(name for name, _ in Counter(self.unknown).most_common(3))
            said += f"; {sum(self.unknown.values()):,} are not known to be pure, above all {names}"
        if self.skipped:
            said += f"; {sum(self.skipped.values()):,} were skipped ({self.skip_reason})"
        if self.collectives or self.unverified_collectives:
            said += f"; the ranks have verified {sum(self.collectives.values()):,} collective calls"
        for name, _ in Counter(self.unverified_collectives).most_common(1):
            said += f", but not {sum(self.unverified_collectives.values()):,} others ({name})"
        return said
