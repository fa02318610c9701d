# SPDX-License-Identifier: MIT
"""Runs only those trainings of gpt_faults and gpt_attacks that the table "At a glance" shows.

A fault begins halfway, just after a check, and the next check must come before the end. The
shortest such training has four times `verify_every` steps.
"""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.cases.gpt_attacks import gpt_attacks
from benchmarks.cases.gpt_faults import gpt_faults
from benchmarks.harness.results import Row
from benchmarks.report.summaries import PLAIN, ROBUST

FAULTS = {
    "ddp": ("none", "spike", "sign-flip", "kernel", "flaky-link"),
    "fsdp2": ("none", "spike", "kernel", "flaky-link"),
}


def overview(steps: int, seed: int, verify_every: int) -> Iterator[Row]:
    """Yields one row for each training."""
    options = {"ranks": 4, "steps": steps, "seed": seed, "verify_every": verify_every}
    for wrapper, faults in FAULTS.items():
        for rule in (PLAIN, ROBUST):
            print(f"{wrapper}, {'plain' if rule == PLAIN else 'with byzccl'}", flush=True)
            for row in gpt_faults(rule=rule, faults=faults, fsdp=wrapper == "fsdp2", **options):
                yield row | {"wrapper": wrapper, "rule": rule}
    # This comes last, because ranks must be forked before this process has trained.
    for row in gpt_attacks("steady", steps, seed, variants=("mean", "recipe")):
        yield row | {"attack": "steady"}
