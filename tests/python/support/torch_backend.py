# SPDX-License-Identifier: MIT
"""Runs PyTorch's own tests of torch.distributed, which its wheel brings, on the backend "byzccl":
every group around Gloo, with the rule `mean` for each sum.

A program of its own, like torch_ddp.py. `python torch_backend.py NAME ...` prints {name: outcome}
as JSON: "passed", "skipped: ..." as torch says it, "left out: ..." as we do, or the error, which
makes the exit status 1. Without names it runs all. BYZCCL_BACKEND=gloo is for comparison.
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

# We can do all that Gloo can: torch decides by this name which tests it skips.
os.environ["BACKEND"] = "gloo"
os.environ.setdefault("WORLD_SIZE", "8")  # fewer skip every test of groups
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
"""These make a model only if the backend has one of three names."""


class Case(distributed_test.TestDistBackend, TESTS):
    """Where a rank is given, its methods are the tests themselves."""


def outcome_on(name: str, store: str) -> Callable[[int], str]:
    """The test as one rank sees it, and what came of it."""

    def body(rank: int) -> str:
        # In the tests it is the backend that runs.
        distributed_test.BACKEND = "gloo" if name.startswith(NAMED_GLOO) else BACKEND
        # Groups that the tests make without options are robust, too.
        options = byzccl.Options("mean", min_numel=1) if BACKEND == "byzccl" else None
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
        # As torch's own runner does: Gloo fails on a rank that still connects when another ends.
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
