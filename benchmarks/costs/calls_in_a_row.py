# SPDX-License-Identifier: MIT
"""Measures back-to-back all-reduces, to show whether the CPUs are ever idle.

Each case is compared with Gloo's own sum, and with a lower bound: the CPU time of all ranks divided
by the number of cores. An exchange of several buckets is a pipeline: one bucket's distances are
computed while the next is in flight, and it is combined while the previous result is in flight. Two
bare rounds of 512 bytes between all ranks give a lower bound for headers and echoes.

    python -m benchmarks.costs.calls_in_a_row --ranks 4 --megabytes 25
    python -m benchmarks.costs.calls_in_a_row --ranks 64 --megabytes 0.004 --calls 3 --adds
    python -m benchmarks.costs.calls_in_a_row --ranks 64 --connect
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.step_cost.all_reduce import processor_floors
from benchmarks.step_cost.ranks import median_ratio, run, slowest
from byzccl import Communicator

PLAIN = "gloo sum"
HEADER = 512
DISTANCE_RULE = "mda(f=1)"


def ticks() -> tuple[int, int]:
    """Returns the idle ticks and the total ticks of all CPUs since boot."""
    counts = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
    return counts[3], sum(counts)


def cases_of(
    communicator: Communicator, x: torch.Tensor, rules: list[str], adds: list[int]
) -> dict[str, Any]:
    headers = torch.zeros(dist.get_world_size() * HEADER, dtype=torch.uint8)

    def bare_rounds() -> None:
        for _ in range(2):
            dist.all_to_all_single(torch.empty_like(headers), headers)

    def whole(rule: str) -> None:
        communicator.all_reduce(x, rule).wait()

    def in_pieces(count: int) -> None:
        exchange = communicator.begin(DISTANCE_RULE)
        for piece in x.chunk(count):
            exchange.add(piece)
        exchange.finish().wait()

    return {
        PLAIN: partial(dist.all_reduce, x),
        "two bare rounds": bare_rounds,
        **{rule: partial(whole, rule) for rule in rules},
        **{f"{DISTANCE_RULE}, {count} adds": partial(in_pieces, count) for count in adds},
    }


def in_a_row(case: Callable[[], object], calls: int) -> dict[str, float]:
    """Returns the wall time and CPU time per call, and the idle share of all CPUs."""
    dist.barrier()
    before, start, busy = ticks(), time.monotonic(), time.process_time()
    for _ in range(calls):
        case()
    busy, seconds, after = time.process_time() - busy, time.monotonic() - start, ticks()
    dist.barrier()
    idle = (after[0] - before[0]) / max(1, after[1] - before[1])
    return {"seconds": seconds / calls, "busy": busy / calls, "idle": idle}


def to_connect() -> dict[str, float]:
    """Returns the seconds needed to create a Gloo process group, and to create a communicator."""
    seconds = {}
    for name, make in (("a group of Gloo", dist.new_group), ("a communicator", Communicator)):
        dist.barrier()
        start = time.monotonic()
        made = make()
        seconds[name] = time.monotonic() - start
        dist.barrier()
        if isinstance(made, Communicator):
            made.close()
        else:
            dist.destroy_process_group(made)
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--megabytes", type=float, default=25)
    parser.add_argument("--rules", nargs="+", default=["mean", "median", DISTANCE_RULE])
    parser.add_argument("--adds", type=int, nargs="*", default=[2, 4], help="of a pipeline")
    parser.add_argument("--calls", type=int, default=12, help="in a row")
    parser.add_argument("--turns", type=int, default=5, help="of each case")
    parser.add_argument("--connect", action="store_true", help="time new communicators instead")
    args = parser.parse_args()
    if args.connect:
        turns = run(args.ranks, lambda _: [to_connect() for _ in range(args.turns)])
        for name in turns[0][0]:
            times = slowest([[turn[name] for turn in rank] for rank in turns])
            print(f"{name}: {', '.join(f'{seconds:.2f}' for seconds in times)} s")
        return

    def body(rank: int) -> dict[str, list[dict[str, float]]]:
        x = torch.empty(int(args.megabytes * 1e6) // 4)
        cases = cases_of(Communicator(), x, args.rules, args.adds)
        found: dict[str, list[dict[str, float]]] = {name: [] for name in cases}
        for _ in range(args.turns):
            for name, case in cases.items():
                x.normal_()
                case()
                found[name].append(in_a_row(case, args.calls))
        return found

    ranks = run(args.ranks, body)

    def figures(case: str, name: str) -> list[list[float]]:
        return [[turn[name] for turn in rank[case]] for rank in ranks]

    print("| | ms | times Gloo's sum | times the processor time | idle |")
    print("|---|---:|---:|---:|---:|")
    for case in ranks[0]:
        times = slowest(figures(case, "seconds"))
        floors = processor_floors(figures(case, "busy"), len(os.sched_getaffinity(0)))
        print(
            f"| {case} | {1e3 * statistics.median(times):.1f}"
            f" | {median_ratio(times, slowest(figures(PLAIN, 'seconds'))):.2f}"
            f" | {median_ratio(times, floors):.2f}"
            f" | {100 * statistics.median(figures(case, 'idle')[0]):.0f} % |"
        )


if __name__ == "__main__":
    main()
