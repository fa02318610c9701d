# SPDX-License-Identifier: MIT
"""The entries that a watch adds to the run log."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import compress, repeat

from byzccl import _C
from byzccl._views.entries import Entry
from byzccl._watch.sights import Reported, Sights
from byzccl._watch.suspicion import Limits
from byzccl.machine import Machine


def start_fields(
    rule: str,
    policy: str,
    limits: Limits,
    machines: Sequence[Machine],
    kind: str = "rank",
    enforced: bool = True,
    devices: Sequence[Machine] = (),
) -> Entry:
    """Returns those of the entry that precedes the first step. `kind` is as in RankRecord."""
    more = {} if kind == "rank" else {"devices": [each._asdict() for each in devices]}
    return {
        "rule": rule, "enforced": enforced, "policy": policy, **limits._asdict(), "kind": kind,
        "ranks": [machine._asdict() for machine in machines], **more,
    }  # fmt: skip


def step_fields(step: int, sights: Sights, reports: Sequence[Reported]) -> Entry:
    unusual = sights.unusual.items()
    return {
        "step": step,
        "times_farther": list(map(round, map(math.sqrt, sights.ratios()), repeat(2))),
        "not_finite": [rank for rank, sight in unusual if not sight.finite],
        "excluded": list(compress(range(len(sights)), sights.exclusions())),
        "flagged": [rank for rank, sight in unusual if sight.flagged],
        "zeros": [rank for rank, sight in unusual if sight.zero],
        "waited": list(map(round, _C.total_waits(list(reports)), repeat(4))),
    }
