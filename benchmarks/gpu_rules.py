# SPDX-License-Identifier: MIT
"""Times byzccl.aggregate on a GPU, beside the same rule in plain PyTorch and one read of the data.

    python -m benchmarks.gpu_rules

Each time is the median of calls on an idle GPU whose cache is cold, including the host's time. The
plain rules take shortcuts: their distances come from a matrix product, which loses digits, and
their median of an even number of values is the lower one.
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
from benchmarks.scaling.kernels import byzantine

MOST_FOR_BRUTE = 16
"""The plain rule lists all subsets."""


def distances(x: Tensor) -> Tensor:
    """The product is split, because cuBLAS would give one of this shape only a few blocks."""
    parts = x.view(len(x), 100, -1).transpose(0, 1)
    gram = (parts @ parts.mT).float().sum(0)
    return (gram.diagonal()[:, None] + gram.diagonal() - 2 * gram).clamp_(min=0)


def most_central(d: Tensor, f: int) -> Tensor:
    return d.topk(max(2, len(d) - f - 1), largest=False).values.sum(1).argmin()


def krum(x: Tensor, f: int) -> Tensor:
    return x.index_select(0, most_central(distances(x), f)[None])[0]


@cache
def subsets(n: int, size: int) -> Tensor:
    return torch.tensor(list(itertools.combinations(range(n), size)), device="cuda")


def brute(x: Tensor, f: int) -> Tensor:
    sets = subsets(len(x), len(x) - f)
    best = distances(x)[sets[:, :, None], sets[:, None]].amax((1, 2)).argmin()
    return x.new_zeros(len(x)).index_fill_(0, sets[best[None]][0], 1 / (len(x) - f)) @ x


def bulyan(x: Tensor, f: int) -> Tensor:
    d, left = distances(x).cpu(), list(range(len(x)))
    chosen = [left.pop(most_central(d[left][:, left], f)) for _ in range(len(x) - 2 * f)]
    y = x[chosen]
    nearest = (y - y.median(0).values).abs().topk(len(x) - 4 * f, 0, largest=False, sorted=False)
    return y.gather(0, nearest.indices).mean(0)


PLAIN: dict[str, Callable[[Tensor, int], Tensor]] = {
    "krum": krum,
    "brute": brute,
    "bulyan": bulyan,
    "median": lambda x, _: x.median(0).values,
}


def microseconds(call: Callable[[], object], turns: int) -> float:
    # In float32, it takes four times the bytes of the cache.
    other, times = torch.ones(torch.cuda.get_device_properties().L2_cache_size, device="cuda"), []
    for _ in range(1 + turns):
        begin, end = torch.cuda.Event(enable_timing=True), torch.cuda.Event(enable_timing=True)
        other.sum()  # A read leaves no dirty lines for the call to write back.
        torch.cuda.synchronize()
        begin.record()
        call()
        end.record()
        end.synchronize()
        times.append(1e3 * begin.elapsed_time(end))
    return median(times[1:])


def measure(n: int, dtype: str, args: argparse.Namespace) -> Iterator[Row]:
    x, f = torch.randn(n, args.elements, device="cuda", dtype=getattr(torch, dtype)), byzantine(n)
    read = microseconds(x.sum, args.turns)
    for name, plain in PLAIN.items():
        ours = partial(byzccl.aggregate, x, f"{name}(f={f})")
        row = {"variant": name, "real_time": microseconds(ours, args.turns), "time_unit": "us"}
        if name != "brute" or n <= MOST_FOR_BRUTE:
            row["plain_time"] = microseconds(partial(plain, x, f), min(3, args.turns))
        yield row | {"read_time": read}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--vectors", type=int, nargs="+", default=[8, 16, 32])
    parser.add_argument("--elements", type=int, default=25_600_000, help="a multiple of 100")
    parser.add_argument("--turns", type=int, default=15)
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    args = parser.parse_args()
    if min(args.vectors) < 7 or min(args.elements, args.turns) < 1 or args.elements % 100:
        parser.error("--vectors must be at least 7, --elements a multiple of 100, --turns positive")
    if not torch.cuda.is_available():
        parser.error("torch finds no GPU")
    results = Results(machine() | {"device": torch.cuda.get_device_name()})
    for dtype, n in itertools.product(("float32", "bfloat16"), args.vectors):
        for row in measure(n, dtype, args):
            results.add("rules", {"dtype": dtype, "vectors": n, "elements": args.elements}, row)
    print(all_fields(results.rows, without=("name", "elements")))
    if args.out:
        results.write(args.out)


if __name__ == "__main__":
    main()
