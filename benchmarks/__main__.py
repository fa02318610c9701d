# SPDX-License-Identifier: MIT
"""Runs benchmarks, prints their tables, and stores each case's results as CASE.json.

If no case is named, those marked with * run. An option replaces the default of every named case
that has it, and a case runs with every combination of its options' values.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.cases import CASES, DEFAULT, OPTIONS
from benchmarks.harness import runner
from benchmarks.harness.results import ROOT, STORED, read
from benchmarks.harness.tables import all_fields
from benchmarks.report import pages, summaries

SCRATCH = ROOT / "build" / "bench"
Run = tuple[dict[str, Any], Path]
"""The options of a case, and the file of its results."""


def _parser() -> argparse.ArgumentParser:
    lines = (
        f"{'*' if name in DEFAULT else ' '} {name:24}{case.about}\n"
        + (f"{'':28}--{' --'.join(case.options)}\n" if case.options else "")
        for name, case in CASES.items()
    )
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        usage="%(prog)s [CASE ...] [options]",
        description=__doc__,
        epilog=f"cases:\n{''.join(lines)}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("cases", nargs="*", metavar="CASE")
    add("--quick", action="store_true", help="use small sizes and few turns")
    add("--out", type=Path, metavar="FOLDER", help="default: benchmarks/results/cpu if the case "
        "has a file there and runs with its defaults, or else build/bench")  # fmt: skip
    instead = parser.add_mutually_exclusive_group().add_argument
    instead("--show", action="store_true", help="only print all fields of the existing results")
    instead("--write", action="store_true", help="only update docs/ from the stored results")
    for name, how in OPTIONS.items():
        if "choices" in how:
            how = how | {"type": str, "help": f"{how['help']}: %(choices)s"}
        add(f"--{name}", nargs="+", metavar="X", **{"type": int} | how)
    return parser


def parse(arguments: Sequence[str] | None) -> tuple[argparse.Namespace, dict[str, Run]]:
    parser = _parser()
    args = parser.parse_args(arguments)
    names = args.cases or DEFAULT
    if unknown := [name for name in names if name not in CASES]:
        parser.error(f"there is no case {unknown[0]}; choose from {', '.join(CASES)}")
    given = {key: getattr(args, key) for key in OPTIONS if getattr(args, key)}
    for key, values in given.items():
        if not any(key in CASES[name].options for name in names):
            parser.error(f"--{key} is not an option of {', '.join(names)}")
        if not isinstance(values[0], str) and min(values) < 0:
            parser.error(f"--{key} must not be negative")
        if 0 in values and key not in ("seconds", "seed", "steps", "verify_every"):
            parser.error(f"--{key} must be positive")
    if args.write and (args.cases or given or args.quick or args.out):
        parser.error("--write takes no other argument")
    args.changed, runs = bool(given), {}
    for name in names:
        case, file = CASES[name], f"{name}.json"
        options = case.options | (case.quick if args.quick else {})
        for key in options.keys() & given.keys():
            options[key] = tuple(given[key]) if isinstance(options[key], tuple) else given[key]
        # An experiment must not replace the results that the documentation shows.
        documented = not given and not args.quick and (STORED / file).exists()
        runs[name] = options, (args.out or (STORED if documented else SCRATCH)) / file
    return args, runs


def main(arguments: Sequence[str] | None = None) -> int:
    args, runs = parse(arguments)
    if args.write:
        pages.write()
        return 0
    before = {path: path.stat().st_mtime_ns for _, path in runs.values() if path.exists()}
    for name, (options, path) in runs.items():
        if args.show:
            print(all_fields(read(path).rows) if path.exists() else f"There is no {path}.")
        elif not runner.run(f"benchmarks.cases.{CASES[name].module}", name, options, path):
            return 1
    for name, (_, path) in runs.items():
        # A case that cannot run here leaves its stored file, which is no result of this run.
        if path.exists() and (args.show or path.stat().st_mtime_ns != before.get(path)):
            print(f"\nThe results of {name} are in {path}.")
            # A summary expects the variants and settings that the case has by itself.
            if hasattr(summaries, name) and not args.changed:
                print(f"\n{getattr(summaries, name)(read(path).rows)}")
    return 0


if __name__ == "__main__":
    # A package that was built in this tree is measured in preference to an installed one.
    if (ROOT / "torch_ext" / "byzccl" / "_C.so").exists():
        sys.path.insert(0, str(ROOT / "torch_ext"))
    sys.exit(main())
