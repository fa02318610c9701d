# SPDX-License-Identifier: MIT
"""What byzccl adds to the host's work in a step, which often limits the speed of a GPU.

All times are CPU times of the thread that trains, so waits do not count.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultReduceScatter
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

import byzccl
from benchmarks.harness.narrow_models import NarrowJob
from benchmarks.harness.ranks import launch, on_ranks
from benchmarks.harness.results import Row
from byzccl import _C
from byzccl._base.machine import Machine
from byzccl._collectives.voters import Voters
from byzccl._monitor.job import Selected
from byzccl._monitor.sources.checks import Checks
from byzccl._monitor.watch.rank_watch import Watch

_CHECK = 3
"""A check takes this many steps: the verified one, and those in which the ranks share results."""
_EVERY = 9


def _milliseconds(call: Callable[[], object]) -> float:
    start = time.thread_time()
    call()
    return 1e3 * (time.thread_time() - start)


def _without_hooks(job: NarrowJob) -> float:
    """Times a step without the hooks that byzccl has put on all optimizers of the process.

    FSDP2's own reduce-scatter does not count. Gloo does much of its work in the calling thread,
    which a GPU job does not, so it would hide as much of byzccl's time.
    """
    in_gloo, reduce_scatter = list[float](), DefaultReduceScatter.__call__

    def timed(*args: Any, **kwargs: Any) -> None:
        in_gloo.append(_milliseconds(partial(reduce_scatter, *args, **kwargs)))

    with (
        patch.object(DefaultReduceScatter, "__call__", timed),
        patch.dict(_global_optimizer_pre_hooks, clear=True),
        patch.dict(_global_optimizer_post_hooks, clear=True),
    ):
        return _milliseconds(job.step) - sum(in_gloo)


def _protect(job: NarrowJob, every: int) -> byzccl.Robust:
    logging.getLogger("byzccl").setLevel(logging.ERROR)
    return byzccl.robustify(job.model, against="faults", verify_every=every)


def _time_inspections(checks: Checks) -> list[float]:
    """Returns a list that gets the time of each inspection of the model."""
    times, inspect = list[float](), checks.inspect

    def timed(step: int) -> object:
        reports: list[object] = []
        milliseconds = _milliseconds(lambda: reports.append(inspect(step)))
        if reports[0] is not None:
            times.append(milliseconds)
        return reports[0]

    checks.inspect = timed
    return times


@on_ranks
def host_time(model: str, turns: int) -> Iterator[Row]:
    """A turn has one check. "verified step" includes all that the check adds, in any step."""
    plain, job = NarrowJob(model, "cpu"), NarrowJob(model, "cpu")
    robust = _protect(job, _EVERY)
    inspections, checks, pairs = _time_inspections(robust._verification), [], []
    gc.freeze()  # A full collection would outweigh a step.
    for _ in range(1 + turns):
        checks.append(sum(_milliseconds(job.step) for _ in range(_CHECK)))
        pairs += [(_without_hooks(plain), _milliseconds(job.step)) for _ in range(_CHECK, _EVERY)]
    if robust.verified().steps != 1 + turns:
        raise RuntimeError("a step that counts as ordinary was verified")
    del pairs[: _EVERY - _CHECK], checks[0], inspections[0]
    base = median(before for before, _ in pairs)
    ordinary = base + median(after - before for before, after in pairs)
    yield {"variant": "plain step", "cpu_time": base}
    yield {"variant": "ordinary step", "cpu_time": ordinary}
    yield {"variant": "verified step", "cpu_time": median(checks) - (_CHECK - 1) * ordinary}
    yield {"variant": "inspection", "cpu_time": median(inspections)}


def _count_calls(variant: str, job: NarrowJob, warm_up: int) -> Row:
    """Counts the calls of all threads. One of torch's operators counts as one launch."""
    for _ in range(warm_up):
        job.step()
    emulator = ctypes.CDLL(None)
    emulator.torch_on_cpu_end_trace.restype = ctypes.c_char_p
    torch.cuda.synchronize()
    emulator.torch_on_cpu_begin_trace()
    job.step()
    calls = emulator.torch_on_cpu_end_trace().decode().splitlines()
    kinds = "aten::", "cudaLaunch", "cudaMemcpy", "cudaMemset"
    return {
        "variant": variant,
        "launches": sum(call.startswith(kinds) for call in calls),
        "nccl_calls": sum(call.startswith("nccl") for call in calls),
        "blocking_reads": calls.count("cudaStreamSynchronize"),
    }


def _launches(model: str) -> list[Row]:
    torch.cuda.set_device(dist.get_rank())
    rows = [_count_calls("plain step", NarrowJob(model, "cuda"), warm_up=2)]
    job, late = NarrowJob(model, "cuda"), _CHECK + 2  # A GPU's reports are read later.
    robust = _protect(job, late + 1)
    rows += _count_calls("ordinary step", job, late), _count_calls("verified step", job, 0)
    robust.watch.close()
    return rows


def launches(model: str, ranks: int) -> Iterable[Row]:
    if "TORCH_ON_CPU_OPERATORS" not in os.environ:
        raise SystemExit("start this case with build/tests/emulators/torch_on_cpu/run")
    return launch(ranks, partial(_launches, model), backend="nccl")


class _HealthySteps:
    """Stands for a model under a recipe, and for its reducer."""

    against = "faults"

    def __init__(self) -> None:
        self.newest: list[Selected] = []

    def watch(self, on: bool) -> None:
        """The reports are always kept."""

    def steps(self, first: int, all: bool = False) -> list[Selected]:
        return self.newest if self.newest[0].step >= first else []


def watch_time(voters: int, groups: int, turns: int) -> Iterator[Row]:
    """One process gives the watch the reports of a healthy job, one for each parameter group."""
    torch.manual_seed(0)
    torch.set_num_threads(1)
    rule, machines = _C.Rule("clipped_mean(f=1)"), (Machine("host", ""),) * voters
    rows = Voters(0, True, lambda: range(voters), machines, dist.HashStore(), "rank")
    with tempfile.TemporaryDirectory() as folder:
        for variant, log in ("watched", None), ("with a log", Path(folder, "run.jsonl")):
            source, times = _HealthySteps(), []
            watch = Watch(source, source, rows, log=log)
            for step in range(turns):
                stacks = torch.randn(groups, voters, 64)
                source.newest = [Selected(step, _C.explain(each, rule).read()) for each in stacks]
                times.append(_milliseconds(watch.look))
            watch.close()
            yield {"variant": variant, "cpu_time": median(times)}
