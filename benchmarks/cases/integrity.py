# SPDX-License-Identifier: MIT
"""The time and the bytes of an all-reduce at each level of integrity."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import torch
import torch.distributed as dist

import byzccl
from benchmarks.cases.wire_bytes import promised, received
from benchmarks.harness.ranks import on_ranks, own_normal
from benchmarks.harness.results import Row, failure
from benchmarks.harness.turns import compare, growth, take_turns

LEVELS = ("none", "checked", "audited")
TOLERANCE, FROM_MEGABYTES = 0.01, 25
"""The tolerance for bytes. It excludes small vectors, where framing and Gloo's overhead matter."""
LEAST_TURNS = 5
"""The turn with the fewest bytes counts, because one call in 20 is audited at random."""


@on_ranks
def integrity(megabytes: float, rule: str, algorithm: str, parts: int, turns: int) -> Iterator[Row]:
    """`wire_bytes` is what the TCP connections of all ranks carry in a call, divided by the ranks.

    The case fails if that differs from the formulas in wire_bytes.py.
    """
    x = own_normal(int(megabytes * 1e6) // 4)
    scratch = torch.empty_like(x)

    def reduce(end: byzccl.Communicator) -> None:
        end.all_reduce(scratch, rule).wait()

    connect = partial(byzccl.Communicator, algorithm=algorithm, parts=parts)
    measured = take_turns(
        {level: partial(reduce, connect(integrity=level)) for level in LEVELS},
        max(turns, LEAST_TURNS),
        before=partial(scratch.copy_, x),
        observe=growth("wire_bytes", received),
    )
    for level, row in compare(measured, "none").items():
        wire = measured[level]["wire_bytes"].mean(0).min()
        formula = promised(dist.get_world_size() // parts, len(x), rule, algorithm, level)
        row |= {"wire_bytes": wire, "formula_bytes": formula, "bytes_ratio": wire / formula}
        differs = megabytes >= FROM_MEGABYTES and abs(wire / formula - 1) > TOLERANCE
        yield row | failure(differs, f"{wire / formula:.4f} times the bytes of the formula")
