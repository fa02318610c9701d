# SPDX-License-Identifier: MIT
"""Traits of a rule that matter to a watch, from the rule's text (csrc/health/suspects/)."""

from __future__ import annotations

from functools import lru_cache

from byzccl import _C

# Steps ask for these, and the core would parse the text each time.
tolerated = lru_cache(maxsize=64)(_C.tolerated)
measures_ranks = lru_cache(maxsize=64)(_C.measures_ranks)
protects = lru_cache(maxsize=64)(_C.protects)
alters_only_outliers = lru_cache(maxsize=64)(_C.alters_only_outliers)


def blindness(rule: str) -> str:
    """The warning for a rule whose measures_ranks() is False."""
    return (
        f"{rule} measures no distances between ranks, so no outlier can be named: "
        "byzccl.watch(robust, measure_every=50) measures them every 50th step, at the cost of one "
        "more all-reduce then"
    )
