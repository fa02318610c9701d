# SPDX-License-Identifier: MIT
"""What each check has not seen, on any rank, and what the user can do about it."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch

from byzccl._base.ranks import Ranks
from byzccl._monitor.findings import NotCovered, Notice
from byzccl._monitor.verifier.verified import Verified
from byzccl._torch.modules import count_modules_of

# These are the keys of Verified.unseen. Some are followed by a detail in parentheses.
BACKWARD = "the backward pass"
REPLAYS = "CUDA graph replays"
BACKWARD_REPLAYS = "CUDA graph replays in the backward pass"
_GENERATED = "generated kernels"
_UNDECLARED = "undeclared Triton kernels"
_ENGINE = "Transformer Engine's modules"
_MOST = "most of the operands' bytes"

_RUN_EAGERLY = "Run a step without CUDA graphs whenever verifies_next_step is true"
_ADVICE = {
    BACKWARD: "Run the passes in the thread that is verified, and without a CUDA graph whenever "
    "verifies_next_step is true",
    REPLAYS: _RUN_EAGERLY,
    BACKWARD_REPLAYS: _RUN_EAGERLY,
    _GENERATED: 'Under torch.compiler.set_stance("force_eager"), a step runs no generated kernel',
    _UNDECLARED: "If they are pure, pass their package to byzccl.declare_pure_kernels()",
    _ENGINE: "Transformer Engine bypasses torch's dispatcher, so use torch's modules or a probe",
    _MOST: "Pass custom operators that are pure to byzccl.declare_pure()",
}
_LITTLE = 0.5
"""A smaller share of verified bytes causes a warning."""


def generated(reason: str) -> str:
    return f"{_GENERATED} ({reason})"


def undeclared(package: str) -> str:
    return f"{_UNDECLARED} (of {package})"


def as_runs(ranks: Iterable[int]) -> list[list[int]]:
    """Returns the bounds of each range of ranks, because a list may have all ranks of a job."""
    runs: list[list[int]] = []
    for rank in ranks:
        if not runs or runs[-1][1] != rank:
            runs.append([rank, rank])
        runs[-1][1] += 1
    return runs


def ranks_in(runs: Iterable[list[int]]) -> list[int]:
    return [rank for first, end in runs for rank in range(first, end)]


def _kind(key: str) -> str:
    return key.partition(" (")[0]


class Unseen:
    """Each rank calls describe() for a check, one calls merge(), and all call judge()."""

    def __init__(self, is_default: bool) -> None:
        """A job that has not asked for checks gets a warning only if no step can be clean."""
        self._is_default = is_default
        self.has_seen_passes = False
        """Whether the last recorded check has seen the passes of all ranks."""
        self._counts: Counter[str] = Counter()
        self._engine_modules: int | None = None
        self._said: dict[str, None] = {}

    def added_to(self, verified: Verified) -> Verified:
        return replace(verified, unseen=dict(Counter(verified.unseen) + self._counts))

    def describe(
        self, check: Verified, model: torch.nn.Module | None, may_idle: bool
    ) -> tuple[list[str], str]:
        """Returns what this rank's check has not seen, and a summary of the rest."""
        if may_idle and not (check.in_backward or check.skipped or check.unseen):
            return [], ""
        if self._engine_modules is None:  # The model exists once the first step has ended.
            self._engine_modules = count_modules_of("transformer_engine", model)
        counts = +Counter({BACKWARD: int(not check.in_backward), _ENGINE: self._engine_modules})
        self._counts += counts
        keys = [*counts, *check.unseen]
        keys += [_MOST] * (check.other_bytes > 0 and check.share < _LITTLE)
        return keys, str(replace(check, unseen={})) if keys else ""

    @staticmethod
    def merge(described: Mapping[int, Any]) -> dict[str, tuple[list[list[int]], str]]:
        """Gives each key its ranks as runs, and the summary of the first of them."""
        merged: dict[str, tuple[list[int], str]] = {}
        for rank, (keys, summary) in described.items():
            for key in keys:
                merged.setdefault(key, ([], summary))[0].append(rank)
        return {key: (as_runs(ranks), summary) for key, (ranks, summary) in merged.items()}

    def judge(self, step: int, merged: Mapping[str, Any], ranks: Ranks) -> Iterator[NotCovered]:
        """Takes in what merge() has returned, and warns once of each kind."""
        self.has_seen_passes = BACKWARD not in merged and BACKWARD_REPLAYS not in merged
        new = [key for key in merged if _kind(key) not in self._said]
        self._said |= dict.fromkeys(map(_kind, new))
        if not new:
            return
        who = sorted({rank for key in new for rank in ranks_in(merged[key][0])})
        share = "only a part" if self.has_seen_passes and _MOST not in merged else "little"
        values = {
            "share": share,
            "who": ranks.name(who),
            "unseen": ", ".join(new),
            "summary": merged[new[0]][1],
            "case": "clean" if self.has_seen_passes else "unclean",
            "remedies": ". ".join(dict.fromkeys(_ADVICE[_kind(key)] for key in new)),
        }
        yield from (NotCovered(_kind(key)) for key in new)
        level = logging.INFO if self._is_default and self.has_seen_passes else None
        yield NotCovered(notice=Notice("operators-not-covered", step, values, level=level))
