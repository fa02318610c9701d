# SPDX-License-Identifier: MIT
"""Times byzccl.aggregate on a GPU, beside the same rule in plain PyTorch and a read of the data.

    python -m benchmarks.gpu_rules

Each time is the median of calls on an idle GPU whose cache is cold, including the host's time.

  real_time   the call, on a stack of aligned vectors
  odd_time    on vectors with one more element, most of which are then unaligned
  list_time   on a list of the vectors
  bytes_time  a read of as many bytes as the rule must move
  plain_time  the rule in benchmarks/plain_rules.py, with the fastest way to the distances. A rule
              that sorts more than 50 million elements is timed on a sixteenth, and scaled
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path
from statistics import median

import torch
from torch import Tensor

import byzccl
from benchmarks.harness.results import Results, Row, machine
from benchmarks.harness.tables import all_fields
from benchmarks.plain_rules import DISTANCES, RULES

MOST_ELEMENTS = 64 * 25_600_000
"""More vectors than 64 are shorter, so that plain PyTorch's copies fit into memory."""
MOST_FOR_BRUTE = 16
"""The plain rule lists all subsets, and ours may search long among random vectors."""


@cache
def beyond_cache() -> Tensor:
    """In float32, it takes four times the bytes of the cache."""
    return torch.ones(torch.cuda.get_device_properties().L2_cache_size, device="cuda")


def microseconds(call: Callable[[], object], turns: int) -> float:
    """The first call warms up. Slow calls get fewer turns."""
    times: list[float] = []
    while len(times) < 2 or (len(times) <= turns and sum(times[1:]) < 20e3):
        begin, end = torch.cuda.Event(enable_timing=True), torch.cuda.Event(enable_timing=True)
        beyond_cache().sum()  # A read leaves no dirty lines for the call to write back.
        torch.cuda.synchronize()
        begin.record()
        call()
        end.record()
        end.synchronize()
        times.append(1e3 * begin.elapsed_time(end))
    return round(median(times[1:]), 1)


def measure(x: Tensor, odd: Tensor, rate: float, args: argparse.Namespace) -> Iterator[Row]:
    timed = partial(microseconds, turns=args.turns)
    n, f = len(x), max(1, (len(x) - 3) // 4)
    distances = min(DISTANCES, key=lambda way: timed(partial(way, x)))
    for name in args.rules:
        rule = RULES[name]
        if n < rule.least(f) or (name == "brute" and n > MOST_FOR_BRUTE):
            continue
        text = name if name == "mean" else f"{name}(f={f})"
        forms = {"real_time": x, "odd_time": odd, "list_time": list(x)}
        row = {key: timed(partial(byzccl.aggregate, form, text)) for key, form in forms.items()}
        share = 16 if rule.sorts and x.numel() > 50e6 else 1
        plain = partial(rule.compute, x[:, : x.shape[1] // share].contiguous(), f, distances)
        row["plain_time"] = share * timed(plain)
        row["bytes_time"] = round(rule.moves(n, f) * x[0].nbytes / rate, 1)
        yield {"variant": name, "time_unit": "us", **row}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rules", nargs="+", choices=RULES, default=list(RULES), metavar="RULE")
    parser.add_argument("--vectors", type=int, nargs="+", default=[4, 8, 16, 32, 64, 128, 256])
    parser.add_argument("--elements", type=int, nargs="+", default=[25_600_000, 819_200, 1024])
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    args = parser.parse_args()
    if min(args.vectors) < 3 or min(*args.elements, args.turns) < 1:
        parser.error("--vectors must be at least 3, and --elements and --turns positive")
    if not torch.cuda.is_available():
        parser.error("torch finds no GPU")
    data = torch.ones(40 * max(args.elements), device="cuda")
    rate = data.nbytes / microseconds(data.sum, args.turns)
    del data
    context = {"device": torch.cuda.get_device_name(), "read_rate": rate * 1e6}
    results = Results(machine() | context)
    for d, dtype, n in itertools.product(args.elements, ("float32", "bfloat16"), args.vectors):
        d = min(d, MOST_ELEMENTS // n)
        odd = torch.randn(n, d + 1, device="cuda", dtype=getattr(torch, dtype))
        for row in measure(odd[:, :d].contiguous(), odd, rate, args):
            results.add("rules", {"dtype": dtype, "vectors": n, "elements": d}, row)
        if args.out:
            results.write(args.out)
    print(all_fields(results.rows, without=["name"]))


if __name__ == "__main__":
    main()
