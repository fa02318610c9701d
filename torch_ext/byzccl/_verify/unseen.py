# SPDX-License-Identifier: MIT
"""What each check has not seen, on any rank, and what the user can do about it."""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace

import torch

from byzccl._health.record import Health
from byzccl._torch.modules import count_modules_of
from byzccl._verify.verified import Verified

_logger = logging.getLogger("byzccl")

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


def _kind(key: str) -> str:
    return key.partition(" (")[0]


class Unseen:
    """Each rank calls describe() for a check, one calls merge(), and all call record()."""

    def __init__(self) -> None:
        self.may_idle: Callable[[], bool] = lambda: False
        """Whether this rank may have had no data, as under Join."""
        self.model: Callable[[], torch.nn.Module | None] = lambda: None
        self.has_seen_passes = False
        """Whether the last recorded check has seen the passes of all ranks."""
        self._counts: Counter[str] = Counter()
        self._engine_modules: int | None = None
        self._said: dict[str, None] = {}

    def added_to(self, verified: Verified) -> Verified:
        return replace(verified, unseen=dict(Counter(verified.unseen) + self._counts))

    def describe(self, check: Verified) -> str:
        """Returns this rank's text for one check."""
        if self.may_idle() and not (check.in_backward or check.skipped or check.unseen):
            return json.dumps([[], ""])
        if self._engine_modules is None:  # The model exists once the first step has ended.
            self._engine_modules = count_modules_of("transformer_engine", self.model())
        counts = +Counter({BACKWARD: int(not check.in_backward), _ENGINE: self._engine_modules})
        self._counts += counts
        keys = [*counts, *check.unseen]
        keys += [_MOST] * (check.other_bytes > 0 and check.share < _LITTLE)
        return json.dumps([keys, str(replace(check, unseen={})) if keys else ""])

    @staticmethod
    def merge(texts: Mapping[int, str]) -> str:
        """Gives each key its ranks, and the summary of the first of them."""
        merged: dict[str, tuple[list[int], str]] = {}
        for rank in sorted(texts):
            keys, summary = json.loads(texts[rank])
            for key in keys:
                merged.setdefault(key, ([], summary))[0].append(rank)
        return json.dumps(merged)

    def record(self, step: int, text: str, health: Health) -> None:
        """Takes in what merge() has returned, and warns once of each kind."""
        merged, ranks = json.loads(text), health.ranks
        self.has_seen_passes = BACKWARD not in merged and BACKWARD_REPLAYS not in merged
        new = [key for key in merged if _kind(key) not in self._said]
        self._said |= dict.fromkeys(map(_kind, new))
        health.unseen = ", ".join(self._said)
        if not new:
            return
        who = sorted({rank for key in new for rank in merged[key][0]})
        share = "only a part" if self.has_seen_passes and _MOST not in merged else "little"
        sentences = [
            f"verification covers {share} of {ranks.name(who)}: it has not seen {', '.join(new)}",
            *["Such a check does not make a step clean"] * (not self.has_seen_passes),
            *dict.fromkeys(_ADVICE[_kind(key)] for key in new),
            f"Of what it has seen, {merged[new[0]][1]}",
        ]
        said = ". ".join(sentences)
        if ranks.speaks():
            _logger.warning("step %d: %s", step, said)
        health.write("verified", step=step, said=said, unseen=health.unseen)
