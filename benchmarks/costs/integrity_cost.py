# SPDX-License-Identifier: MIT
"""Measures integrity="checked" and "audited": time, bytes on the wire, and checksum throughput.

    cmake --build build --target byzccl_digest_rate
    python -m benchmarks.costs.integrity_cost               # 4 and 8 processes, 25 and 100 MB
    python -m benchmarks.costs.integrity_cost --bytes-only  # no timing, so the machine may be busy
    python -m benchmarks.costs.integrity_cost --json

The cases are interleaved. A round takes as long as its slowest rank, and the result is the median
of the ratios over all rounds.

Bytes are those that the TCP connections of all ranks carry in one call, divided by the ranks. From
25 MB on they must be within 1 % of the formulas in docs/internals/, or the run fails.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import byzccl
from benchmarks.costs.wire_bytes import promised, received
from benchmarks.step_cost.ranks import median_ratio, run, slowest, take_turns

GOAL = 1.10
LEVELS = ("none", "checked", "audited")
TOLERANCE, FROM_MEGABYTES = 0.01, 25
"""The tolerance for bytes. It excludes small vectors, where framing and Gloo's overhead matter."""
COUNTED_CALLS = 5
"""The call with the fewest bytes is used, because one call in 20 is audited at random."""
DIGEST_RATE = Path(__file__).parents[2] / "build" / "benchmarks" / "byzccl_digest_rate"


def count(reduce: Callable[[], None]) -> int:
    """Returns the bytes that this rank receives during one call and one barrier."""
    before = received()
    dist.barrier()  # No rank may send before all ranks have read their counters.
    reduce()
    return received() - before


def measure(
    n: int, megabytes: float, rule: str, algorithm: str, turns: int, parts: int = 1
) -> dict[str, Any]:
    """Measures one size of vector, or of each of its parts. With 0 turns it only counts bytes."""
    d = int(megabytes * 1e6) // 4

    def body(rank: int) -> dict[str, Any]:
        ends = {
            level: byzccl.Communicator(algorithm=algorithm, integrity=level, parts=parts)
            for level in LEVELS
        }
        x = torch.randn(d, generator=torch.Generator().manual_seed(rank))
        scratch = torch.empty_like(x)

        def reduce(level: str) -> None:
            ends[level].all_reduce(scratch, rule).wait()

        cases = {level: partial(reduce, level) for level in LEVELS}
        counts: dict[str, list[int]] = {level: [] for level in LEVELS}
        for level in LEVELS * COUNTED_CALLS:
            scratch.copy_(x)
            counts[level].append(count(cases[level]))
        times = take_turns(cases, turns, 600, before=lambda: scratch.copy_(x)) if turns else {}
        return {"times": times, "counts": counts}

    ranks = run(n, body)
    found: dict[str, Any] = {
        "ranks": n,
        "megabytes": megabytes,
        "rule": rule,
        "algorithm": algorithm,
        "parts": parts,
        "bytes": {},
    }
    for level in LEVELS:
        calls = zip(*(rank["counts"][level] for rank in ranks), strict=True)
        wire = min(map(statistics.fmean, calls))
        formula = promised(n // parts, d, rule, algorithm, level)
        found["bytes"][level] = {"wire": wire, "formula": formula, "ratio": wire / formula}
    if turns:
        times = {level: slowest([rank["times"][level] for rank in ranks]) for level in LEVELS}
        found |= {
            "seconds": {level: statistics.median(times[level]) for level in LEVELS},
            "ratios": {level: median_ratio(times[level], times["none"]) for level in LEVELS[1:]},
            "goal": GOAL,
            "load": os.getloadavg()[0],
        }
    return found


def name_of(one: dict[str, Any]) -> str:
    return f"{one['ranks']} ranks, {one['megabytes']:g} MB, {one['rule']}, {one['algorithm']}"


def show(one: dict[str, Any]) -> None:
    print(f"{name_of(one)}:")
    if "ratios" in one:
        ratios = ", ".join(f"{level} {ratio:.3f}" for level, ratio in one["ratios"].items())
        print(
            f"  {ratios} times as long (goal of checked {one['goal']:.2f}), "
            f"{1e3 * one['seconds']['none']:.0f} ms without, load {one['load']:.1f}"
        )
    for level, row in one["bytes"].items():
        print(
            f"  {level:8}{row['wire']:13,.0f} bytes a rank on the wire, {row['formula']:,.0f} by "
            f"the formula: {row['ratio']:.4f}"
        )


def misses(found: Sequence[dict[str, Any]]) -> list[str]:
    """Lists the cases whose measured bytes differ from the formula."""
    return [
        f"{name_of(one)}, {level}: {row['ratio']:.4f} times the bytes of the formula"
        for one in found
        for level, row in one["bytes"].items()
        if one["megabytes"] >= FROM_MEGABYTES and abs(row["ratio"] - 1) > TOLERANCE
    ]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8], metavar="N")
    parser.add_argument("--megabytes", type=float, nargs="+", default=[25, 100], metavar="MB")
    parser.add_argument("--rules", nargs="+", default=["mean", "mda(f=1)"], metavar="RULE")
    parser.add_argument("--algorithm", choices=("sharded", "ring"), default="sharded")
    parser.add_argument("--parts", type=int, default=1, help="of each vector, as under HSDP")
    parser.add_argument("--turns", type=int, default=20)
    parser.add_argument("--bytes-only", action="store_true", help="measure no speed")
    parser.add_argument("--digest-rate", type=Path, default=DIGEST_RATE, metavar="PROGRAM")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    turns, rates = 0, []
    if not options.bytes_only:
        if not options.digest_rate.is_file():
            parser.error(
                f"there is no {options.digest_rate}: cmake --build build --target "
                "byzccl_digest_rate makes it, and --bytes-only needs none"
            )
        turns = options.turns
        rates = subprocess.check_output([options.digest_rate.resolve()], text=True).splitlines()
    found = [
        measure(n, size, rule, options.algorithm, turns, options.parts)
        for n in options.ranks
        for size in options.megabytes
        for rule in options.rules
    ]
    if options.json:
        print(json.dumps({"all_reduces": found, "digest_rates": rates}))
    else:
        for one in found:
            show(one)
        if rates:
            print("one thread, by the size of a message:", *rates, sep="\n")
    missed = misses(found)
    for line in missed:
        print(line, file=sys.stderr)
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
