# SPDX-License-Identifier: MIT
"""Times the kernels of the cost model on this GPU, with byzccl_gpu_bench.

    python -m benchmarks.gpu_kernels build/benchmarks/byzccl_gpu_bench

A time includes the launches, and the small kernels that add up partial results. `of_read` divides
it by the time in which this GPU reads as many bytes as the kernel must move, and `of_model` by the
model's time at this GPU's rates.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
from pathlib import Path

from benchmarks.harness.results import Results, Row, commit, failure
from benchmarks.harness.tables import all_fields
from benchmarks.scaling import kernels
from benchmarks.scaling.kernels import ELEMENTS, SELECTORS, Device, benchmark_filter

SHORT = 100_000
"""A selector reads only the distances, so its vectors need not be longer."""


def compared(timed: Row, device: Device) -> tuple[Row, Row]:
    """Returns the setting and the figures of one of byzccl_gpu_bench's results."""
    ((step, dtype, n, d),) = re.findall(r"(.+)/(\w+)/n:(\d+)/d:(\d+)/", timed["name"])
    setting = {"dtype": dtype, "vectors": int(n), "elements": int(d)}
    if timed.get("error_occurred"):
        return setting, {"variant": step} | failure(True, timed["error_message"])
    seconds, size = timed["real_time"] / 1e6, int(d) * ELEMENTS[dtype]
    if step in SELECTORS:
        model = {"of_model": kernels.selecting(step, int(n))}
    else:
        model = {"of_model": kernels.streaming(device, step, int(n), size, dtype)}
        model["of_read"] = kernels.bounds(device, step, int(n), size, dtype)[0]
    row = {"variant": step, "real_time": round(timed["real_time"], 2), "time_unit": "us"}
    return setting, row | {key: round(seconds / each, 2) for key, each in model.items()}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("program", help="the path of byzccl_gpu_bench")
    parser.add_argument("--vectors", type=int, nargs="+", default=[4, 8, 16, 32, 64])
    parser.add_argument("--elements", type=int, default=25_600_000, help="the length of a vector")
    parser.add_argument("--seconds", type=float, default=0.002, help="the least for each kernel")
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    args = parser.parse_args()
    if min(args.vectors) < 3 or args.elements < 1:
        parser.error("--vectors must be at least 3, and --elements positive")
    short = min(SHORT, args.elements)
    only = [
        benchmark_filter(kernels.OF_ONE_VECTOR, ELEMENTS, [1], 8 * args.elements),
        benchmark_filter(kernels.OF_ALL_VECTORS, ELEMENTS, args.vectors, args.elements),
        benchmark_filter(SELECTORS, ["float32"], args.vectors, short),
    ]
    if max(args.vectors) == 64:  # The model needs it, and other code decides above 64 vectors.
        only.append(benchmark_filter(SELECTORS[:2], ["float32"], [256], short))
    flags = {"filter": "|".join(only), "min_time": args.seconds, "format": "json"}
    command = [args.program, *(f"--benchmark_{flag}={value}" for flag, value in flags.items())]
    try:
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        content = json.loads(done.stdout)
    except OSError as error:
        parser.error(str(error))
    except json.JSONDecodeError:
        sys.exit(f"{args.program} ended with status {done.returncode}: {done.stdout[-200:]}")
    context = content["context"]
    rate = float(context["read_rate"])
    results = Results(
        {
            "date": context["date"],
            "device": context["device"],
            "commit": commit(),
            "read_rate": rate,
        }
    )
    device = Device(rate, float(context["subtract_fma_rate"]))
    for timed in content["benchmarks"]:
        results.add("kernels", *compared(timed, device))
    print(f"{context['device']} reads {rate / 1e12:.2f} TB/s")
    print(all_fields(results.rows, without=["name"]))
    if args.out:
        results.write(args.out)
    return done.returncode


if __name__ == "__main__":
    sys.exit(main())
