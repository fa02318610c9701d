# SPDX-License-Identifier: MIT
"""Runs the torch.distributed tests from PyTorch's wheel on the backend "byzccl".

Every group wraps Gloo and applies the rule `mean` to each sum. Like torch_ddp.py, this is a
separate program. `python torch_backend.py NAME ...` prints {name: outcome} as JSON. An outcome is
"passed", "skipped: ..." (by torch), "left out: ..." (by LEFT_OUT), or an error, which makes the
exit status 1. Without names, all tests run. Set BYZCCL_BACKEND=gloo for a comparison.
"""

import json
import os
import sys
import tempfile
import time
import unittest
from collections import Counter
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist

# torch chooses the tests to skip by this name, and byzccl supports everything that Gloo does.
os.environ["BACKEND"] = "gloo"
os.environ.setdefault("WORLD_SIZE", "8")  # With fewer ranks, all subgroup tests are skipped.
os.environ["TEMP_DIR"] = tempfile.mkdtemp()
from torch.testing._internal.common_distributed import TEST_SKIPS
from torch.testing._internal.distributed import distributed_test

import byzccl
from ranks import run

BACKEND = os.environ.get("BYZCCL_BACKEND", "byzccl")
TESTS = distributed_test.DistributedTest._DistTestBase
REASONS = {skip.exit_code: skip.message for skip in TEST_SKIPS.values()}

_GLOO_ONLY = "torch refuses every backend but Gloo"
LEFT_OUT = {
    "test_ddp_logging_data_cpu": "torch logs the names of its own backends only",
    "test_monitored_barrier_failure_order": _GLOO_ONLY,
    "test_monitored_barrier_gloo": _GLOO_ONLY,
    "test_monitored_barrier_gloo_subgroup": _GLOO_ONLY,
    "test_monitored_barrier_wait_all_ranks": _GLOO_ONLY,
}
NAMED_GLOO = "test_accumulate_gradients_no_sync"
"""Tests with this prefix build a model only for three known backend names."""


class Case(distributed_test.TestDistBackend, TESTS):
    """A test case whose methods run directly in this process once `rank` is set."""


def outcome_on(name: str, store: str) -> Callable[[int], str]:
    """Returns a function that runs the test on one rank and returns its outcome."""

    def body(rank: int) -> str:
        # Inside the tests, BACKEND must name the backend that actually runs.
        distributed_test.BACKEND = "gloo" if name.startswith(NAMED_GLOO) else BACKEND
        # Groups that the tests make without options are robust, too.
        every_sum = {"min_numel": 1, "assume_gradients": True}
        options = byzccl.Options("mean", **every_sum) if BACKEND == "byzccl" else None
        byzccl.backend._unless_given = lambda _: options
        dist.init_process_group(
            BACKEND,
            init_method=store,
            rank=rank,
            world_size=int(os.environ["WORLD_SIZE"]),
            timeout=timedelta(seconds=distributed_test.default_pg_timeout),
            pg_options=options,
        )
        torch.manual_seed(0)
        case = Case(name)
        case.rank = rank
        # Like torch's runner, wait here: Gloo fails if a rank exits while another is connecting.
        case._barrier(timeout=60)
        try:
            getattr(case, name)()
            case._barrier(timeout=60)
        except SystemExit as end:
            return f"skipped: {REASONS[end.code]}"
        except unittest.SkipTest as skip:
            return f"skipped: {skip}"
        return "passed"

    return body


def outcome_of(name: str) -> str:
    if name in LEFT_OUT and BACKEND == "byzccl":
        return f"left out: {LEFT_OUT[name]}"
    test = getattr(TESTS, name)
    if getattr(test, "__unittest_skip__", False):
        return f"skipped: {test.__unittest_skip_why__}"
    distributed_test.initialize_temp_directories()
    distributed_test.Barrier.init()
    with tempfile.TemporaryDirectory() as folder:
        body = outcome_on(name, f"file://{folder}/store")
        try:
            found = set(run(int(os.environ["WORLD_SIZE"]), body, init=False, limit=120))
        except AssertionError as error:
            return str(error)
    return " | ".join(sorted(found))


def main() -> int:
    names = sys.argv[1:] or [name for name in dir(TESTS) if name.startswith("test_")]
    outcomes = {}
    for name in names:
        start = time.monotonic()
        outcomes[name] = outcome_of(name)
        seconds = time.monotonic() - start
        print(f"{seconds:6.2f} s  {name}: {outcomes[name]}", file=sys.stderr, flush=True)
    print(json.dumps(outcomes))
    kinds = Counter(outcome.partition(":")[0] for outcome in outcomes.values())
    print(
        f"{kinds.pop('passed', 0)} passed, {kinds.pop('skipped', 0)} skipped, "
        f"{kinds.pop('left out', 0)} left out, {kinds.total()} failed",
        file=sys.stderr,
    )
    return int(kinds.total() > 0)


if __name__ == "__main__":
    sys.exit(main())
