# SPDX-License-Identifier: MIT
"""Runs one case in all its settings, and prints and stores the rows."""

from __future__ import annotations

import importlib
import itertools
import multiprocessing
import signal
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from benchmarks.harness.results import Context, Results, machine
from benchmarks.harness.tables import all_fields

_EFFORT = ("turns", "seconds", "only")
"""These options say how much is measured, so they are not part of a benchmark's name."""


def _combinations(options: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    lists = (value if isinstance(value, list) else [value] for value in options.values())
    return (dict(zip(options, values, strict=True)) for values in itertools.product(*lists))


def _measure(module: str, name: str, options: Mapping[str, Any], path: Path) -> None:
    # Emulated hosts must be removed, and rows stored, even if the run is terminated.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    # The module may set environment variables, so it is imported before machine() imports torch.
    case = getattr(importlib.import_module(module), name)
    results = Results(machine() | {"options": options})
    for arguments in _combinations(options):
        setting = {
            key: value
            for key, value in arguments.items()
            if key not in _EFFORT and not isinstance(value, tuple)
        }
        print(f"\n{name}", *(f"--{key} {value}" for key, value in setting.items()), flush=True)
        first = len(results.rows)
        try:
            for row in case(**arguments):
                if isinstance(row, Context):
                    results.context |= row
                else:
                    results.add(name, setting, row)
        finally:
            if results.rows:
                results.write(path)
        # Rows without a variant are those of a C++ program, which has printed them itself.
        if rows := [row for row in results.rows[first:] if "variant" in row]:
            print(f"\n{all_fields(rows, without=['name', *setting])}", flush=True)
    if failed := [row for row in results.rows if row.get("error_occurred")]:
        sys.exit("\n".join(f"{row['name']}: {row['error_message']}" for row in failed))


def run(module: str, name: str, options: Mapping[str, Any], path: Path) -> bool:
    """Returns whether the case succeeded.

    It runs in a process of its own, because ranks cannot be forked after an earlier case has
    started torch's threads, and because some cases patch torch or set environment variables.
    """
    arguments = (module, name, options, path)
    process = multiprocessing.get_context("fork").Process(target=_measure, args=arguments)
    process.start()
    previous = signal.signal(signal.SIGTERM, lambda number, frame: process.terminate())
    process.join()
    signal.signal(signal.SIGTERM, previous)
    return process.exitcode == 0
