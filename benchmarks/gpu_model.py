# SPDX-License-Identifier: MIT
"""Times each kernel of the cost model on this GPU, and prints it beside the model's figure.

    python -m benchmarks.gpu_model build/benchmarks/byzccl_gpu_bench

The model is given for an H100, and for the rates of memory and arithmetic that this GPU reaches in
the same run. The selectors' figures always assume an H100's clock. A measured time includes the
launches and the small kernels that add up partial results, which the model counts separately.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
from collections.abc import Sequence

from benchmarks.harness.results import Row
from benchmarks.harness.tables import number, table
from benchmarks.scaling import kernels
from benchmarks.scaling.kernels import DEVICES, ELEMENTS, SELECTORS, Device, benchmark_filter
from benchmarks.scaling.tables import BUCKET

HEAD = (
    "kernel", "dtype", "n", "measured, us", "model, us", "measured / model", "model of an H100, us",
)  # fmt: skip


def compared(row: Row, device: Device) -> list[str]:
    ((step, dtype, n, d),) = re.findall(r"(.+)/(\w+)/n:(\d+)/d:(\d+)/", row["name"])
    if row.get("error_occurred"):
        return [step, dtype, n, f"error: {row['error_message']}", "-", "-", "-"]

    def microseconds(of: Device) -> float:
        if step in SELECTORS:
            return 1e6 * kernels.selecting(step, int(n))
        return 1e6 * kernels.streaming(of, step, int(n), int(d) * ELEMENTS[dtype], dtype)

    measured, model = row["real_time"], microseconds(device)
    figures = measured, model, measured / model, microseconds(DEVICES["H100"])
    return [step, dtype, n, *map(number, figures)]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("program", help="the path of byzccl_gpu_bench")
    parser.add_argument("--vectors", type=int, nargs="+", default=[8, 32, 64])
    parser.add_argument("--elements", type=int, default=BUCKET, help="the length of a vector")
    parser.add_argument("--seconds", type=float, default=0.002, help="the least for each kernel")
    args = parser.parse_args(arguments)
    if min(args.vectors) < 3 or args.elements < 1:
        parser.error("--vectors must be at least 3, and --elements positive")
    only = [
        benchmark_filter(kernels.OF_ONE_VECTOR, ELEMENTS, [1], args.elements),
        benchmark_filter(kernels.OF_ALL_VECTORS, ELEMENTS, args.vectors, args.elements),
        benchmark_filter(SELECTORS, ["float32"], args.vectors, args.elements),
    ]
    flags = {"filter": "|".join(only), "min_time": args.seconds, "format": "json"}
    command = [args.program, *(f"--benchmark_{flag}={value}" for flag, value in flags.items())]
    try:
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        results = json.loads(done.stdout)
    except OSError as error:
        parser.error(str(error))
    except json.JSONDecodeError:
        sys.exit(f"{args.program} ended with status {done.returncode}: {done.stdout[-200:]}")
    context = results["context"]
    device = Device(float(context["read_rate"]), float(context["subtract_fma_rate"]))
    print(f"{context['device']}, vectors of {args.elements:,} elements")
    print(table(HEAD, [compared(row, device) for row in results["benchmarks"]], left=(0, 1)))
    if shapes := re.findall(rf"\S+/d:{args.elements}\b", context.get("left_out", "")):
        print("These are too large for the device:", *shapes)
    return done.returncode


if __name__ == "__main__":
    sys.exit(main())
