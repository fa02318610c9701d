# SPDX-License-Identifier: MIT
"""The thresholds of a watch, and its record of a rank. csrc/health/suspects/ does the work."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from byzccl._base.machine import Machine


class Limits(NamedTuple):
    """The thresholds at which a rank becomes a suspect."""

    threshold: float = 9.0
    """A rank is an outlier if its reach exceeds this many times the typical reach M. 9 means three
    times as far away as most ranks."""
    k: int = 3
    """A rank becomes a suspect if it is an outlier in k of the last m steps."""
    m: int = 20
    """The length of that window, in steps that measured distances."""

    @property
    def lasting(self) -> int:
        """The number of consecutive outlier steps that rules out chance.

        k is not enough, because healthy ranks with small batches reach it.
        """
        return max(self.k, self.m // 2)

    @property
    def huge(self) -> float:
        """The threshold of a huge outlier, which is ten times as far away as an ordinary one."""
        return 100 * self.threshold

    @property
    def settled(self) -> int:
        """After this many steps, the ranks have shown what is common in their data."""
        return 5 * self.m

    @property
    def long(self) -> int:
        """A rank is also a suspect if it is a huge outlier in k of this many steps."""
        return 50 * self.m


@dataclass(frozen=True)
class RankRecord:
    """The record of one rank."""

    rank: int
    """The rank in the process group."""
    host: str
    gpu: str
    """The GPU's UUID, as `nvidia-smi -L` lists it; empty on the CPU."""
    suspect_since: int | None
    """The step at which the rank became a suspect; None if it is not a suspect now."""
    ignored: bool
    """Whether the rank's gradient is left out, as a faulty device or by the policy "ignore"."""
    exclusion_rate: float
    """The share of steps in which the rank got no weight while others did. By itself this does not
    indicate a fault: krum leaves out all ranks but one."""
    streak: int
    """The number of consecutive steps, up to the last, in which it was an outlier or not finite."""
    score: float
    """The rule's score for the rank in the last step that measured distances; NaN before that."""
    reach: float
    """The squared distance to its (n - f - 1)-th nearest neighbour in that step; NaN before
    that."""
    times_farther: float
    """How many times farther away than most ranks it was in that step; NaN before that."""
    not_finite: int
    """Steps in which its gradient had a NaN or an infinity, or overflowed a distance."""
    first_bad_step: int | None
    """The first step in which it was an outlier, not finite or exactly zero; None if there is
    none."""
    recently: int
    """In how many of the last m steps it was an outlier or not finite."""
    bad_parameter: str = ""
    """The first parameter whose gradient was not finite, at the first such step, as reported by the
    rank itself; empty without a report. Under FSDP it is a module that fully_shard was applied
    to."""
    bad_bucket: int | None = None
    """DDP's bucket with that parameter; None under FSDP."""
    bad_parameters: int = 0
    """How many parameters were not finite in that step; 0 if they were not counted."""
    kind: str = "rank"
    """It is "replica" under HSDP and "voter" with `ranks_per_voter`; `rank` then numbers those."""
    member: int | None = None
    """The rank inside a suspect voter whose norm explains the voter's deviation, if there is one.
    `host` and `gpu` are then its own."""
    reason: str = ""
    """Why it became a suspect, as written in the log; empty if it is not a suspect."""
    deviating_parameter: str = ""
    """The parameter in which a suspect's gradient deviated most, as reported by the rank itself;
    empty without a report. Under FSDP it is a module that fully_shard was applied to."""
    zeros: int = 0
    """In how many of the last m steps its gradient was exactly zero while the others' were not."""
    huge_outliers: int = 0
    """In how many of the last 50 m steps it was a huge outlier, not counting frequent ones."""
    flagged_rate: float = 0.0
    """The share of steps in which guarded_mean or clipped_mean treated it as an outlier."""
    enforced: bool = True
    """False under `enforce=False`. The two rates then say what the rule would have done."""
    verdict: str = ""
    """The outcome of its last check that was not "healthy"; empty if there is none.
    "device" stays until the rank is released."""
    job_rank: int | None = None
    """The rank in the whole job of this rank or of `member`, as messages show it. Unlike `rank` it
    stays the same after a rejoin. None for a replica, and for a voter without a `member`."""
    only_warns: bool = False
    """Whether it is a suspect on evidence that unusual data gives too, on which no policy acts."""

    def __str__(self) -> str:
        machine = Machine(self.host, self.gpu)
        if self.member is not None:
            return f"rank {self._shown(self.member)} ({machine}) of {self.kind} {self.rank}"
        return f"{self.kind} {self._shown(self.rank)} ({machine})"

    def _shown(self, rank: int) -> int:
        return rank if self.job_rank is None else self.job_rank
