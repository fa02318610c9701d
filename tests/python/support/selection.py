# SPDX-License-Identifier: MIT
"""A pytest plugin that leaves the tests that start processes to `make slow-test`.

It gives each of them the mark `slow`, except for the cases that have the mark `quick`. It decides
from the names in a test's code, without running it, so `-m slow` and `-m "not slow"` always divide
the same tests between them. A name counts even if the test never calls it.
"""

import multiprocessing
import os
import subprocess
import sys
from collections.abc import Generator, Iterable, Iterator
from functools import cache, partial
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import pytest
import torch.multiprocessing

import byzccl.__main__

MAX_QUICK_CASES = 100
"""Every change waits for these cases. To add one at the limit, take the mark from another."""

_STARTERS = (
    os.fork, os.posix_spawn, os.posix_spawnp, os.system,
    subprocess.Popen, subprocess.run, subprocess.call, subprocess.check_call,
    subprocess.check_output, multiprocessing.Process, multiprocessing.Pool,
    multiprocessing.get_context, multiprocessing.get_context("fork"),
    multiprocessing.get_context("spawn"), torch.multiprocessing.spawn,
    torch.multiprocessing.start_processes,
    byzccl.__main__.main,  # Most commands start processes.
)  # fmt: skip
_ROOT = Path(__file__).parents[3]
_FOLDERS = (f"{_ROOT}/tests/", f"{_ROOT}/benchmarks/", f"{byzccl.__path__[0]}/lab/")
"""Only the code in these folders is read."""
_QUICK_CASES = pytest.StashKey[set[str]]()


@cache
def _names(code: CodeType) -> set[str]:
    """Returns the global names and the attributes that the code or its inner functions use."""
    inner = (_names(each) for each in code.co_consts if isinstance(each, CodeType))
    return set(code.co_names).union(*inner)


def _named(namespace: dict[str, Any], names: set[str]) -> Iterator[object]:
    """Yields the values of these names in a namespace, and in the modules among those values."""
    for name in filter(namespace.__contains__, names):
        yield (value := namespace[name])
        if isinstance(value, ModuleType):
            yield from _named(vars(value), names - {name})


def _used_by(value: object) -> Iterator[object]:
    """Yields what a call of `value` may call."""
    if isinstance(value, partial):
        yield from (value.func, *value.args, *value.keywords.values())
    elif type(value) in (list, tuple, dict):
        yield from value.values() if isinstance(value, dict) else value
    elif isinstance(value, type):
        if str(getattr(sys.modules.get(value.__module__), "__file__", "")).startswith(_FOLDERS):
            yield from (*value.__bases__, *vars(value).values())
    elif callable(value):
        yield getattr(value, "__dict__", {}).get("__wrapped__")
        if isinstance(value, FunctionType) and value.__code__.co_filename.startswith(_FOLDERS):
            yield from _named(value.__globals__, _names(value.__code__))
            yield from value.__defaults__ or ()


def starts_processes(functions: Iterable[object]) -> bool:
    """Returns whether these functions, or the helpers that they name, can start a process."""
    seen, waiting = set(), list(functions)
    while waiting:
        if id(value := waiting.pop()) not in seen:
            seen.add(id(value))
            waiting += _used_by(value)
    return not seen.isdisjoint(map(id, _STARTERS))


def _functions(case: pytest.Function) -> Iterator[object]:
    """Yields the test and the fixtures that it takes as arguments, with their own fixtures."""
    yield case.function
    fixtures = case._fixtureinfo  # pytest has no public way to them before the test runs.
    names = list(fixtures.argnames)
    for name in names:
        for fixture in fixtures.name2fixturedefs.get(name, ()):
            yield fixture.func
            names += [each for each in fixture.argnames if each not in names]


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector: pytest.Collector, name: str) -> Generator[None, Any, Any]:
    """Marks the cases of one test. This hook sees all of them, also if only one is selected."""
    cases = yield
    if not (isinstance(cases, list) and cases and isinstance(cases[0], pytest.Function)):
        return cases
    names = {case.name for case in cases}
    quick = set()
    for case in cases:
        if mark := case.get_closest_marker("quick"):
            quick |= {f"{name}[{case_id}]" for case_id in mark.args} or {case.name}
    if unknown := quick - names:
        raise collector.CollectError(f"The mark `quick` names unknown cases: {sorted(unknown)}")

    parameters = [case.callspec.params for case in cases if hasattr(case, "callspec")]
    if quick or starts_processes([*_functions(cases[0]), parameters]):
        for case in cases:
            is_left_out = any(map(case.get_closest_marker, ("slow", "nightly")))
            if case.name in quick and is_left_out:
                raise collector.CollectError(f"{case.name} is quick, but also slow or nightly.")
            if case.name not in quick and not is_left_out:
                case.add_marker(pytest.mark.slow)

    counted = collector.config.stash.setdefault(_QUICK_CASES, set())
    counted |= {case.nodeid for case in cases if case.name in quick}
    if quick and len(counted) > MAX_QUICK_CASES:
        raise collector.CollectError(
            f"More than {MAX_QUICK_CASES} cases have the mark `quick`. Take it from some of them, "
            "which then run in `make slow-test`."
        )
    return cases
