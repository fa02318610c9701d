# SPDX-License-Identifier: MIT
"""What each check has not seen on this rank, and what the user can do about it."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import torch

from byzccl import _C
from byzccl._monitor.operators.verified import Verified
from byzccl._torch.modules import count_modules_of

# These are the keys of Verified.unseen. Some are followed by a detail in parentheses.
BACKWARD = _C.UNSEEN_BACKWARD
REPLAYS = "CUDA graph replays"
BACKWARD_REPLAYS = _C.UNSEEN_BACKWARD_REPLAYS
_GENERATED = "generated kernels"
_UNDECLARED = "undeclared Triton kernels"
_ENGINE = "Transformer Engine's modules"
_MOST = _C.UNSEEN_BYTES

_RUN_EAGERLY = "Run a step without CUDA graphs whenever verifies_next_step is true"
REMEDIES = {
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


class Unseen:
    """torch_ext/csrc/replicas/periodic_checks.hpp merges and judges what the ranks describe."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._engine_modules: int | None = None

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
        # Later checks take other samples, so a large optimizer is no reason for a warning.
        tested = check.verified_bytes + check.unsampled_bytes
        keys += [_MOST] * (tested < _LITTLE * (check.verified_bytes + check.other_bytes))
        return keys, str(replace(check, unseen={})) if keys else ""
