# SPDX-License-Identifier: MIT
"""Measures the cost and the delay of verification in the GPT of docs/examples/train_gpt.py."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.harness.ranks import on_ranks
from benchmarks.harness.results import Row
from benchmarks.harness.turns import compare, take_turns
from byzccl import _C
from byzccl.attack import DefectiveKernels
from docs.examples import train_gpt

EVERY = 100


def _step_of(model: torch.nn.Module, batch: int, dtype: str) -> Callable[[], None]:
    optimizer, rows = train_gpt.optimizer_of(model), train_gpt.read_text(None)[0]

    def step() -> None:
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16, dtype == "bfloat16"):
            loss = model(rows[torch.randint(len(rows), (batch,))].long())
        loss.backward()
        train_gpt.update(model, optimizer, 0, EVERY)

    return step


@on_ranks
def verify_cost(**options: Any) -> Iterable[Row]:
    return _cost(**options, compiles=False)


@on_ranks
def verify_compiled(**options: Any) -> Iterable[Row]:
    return [row | {"compiled": True} for row in _cost(**options, compiles=True)]


def _cost(width: int, batch: int, dtype: str, turns: int, compiles: bool) -> Iterable[Row]:
    """Times single steps, because the noise of 100 steps would hide the one that is verified."""

    def variant(**options: Any) -> Callable[[], None]:
        with patch.object(train_gpt, "WIDTH", width):
            model = DistributedDataParallel(train_gpt.GPT())
        if compiles:
            model.module.compile(options={"compile_threads": 1})
        robust = byzccl.robustify(model, against="faults", **options) if options else None
        step = _step_of(model, batch, dtype)

        def run() -> None:
            step()
            if robust is not None:
                with torch.no_grad():  # The check must end before another variant runs.
                    robust.watch.look()

        run()
        return run

    torch.manual_seed(dist.get_rank())
    variants = {
        "plain DDP": variant(),
        "other step": variant(verify_every=10**6),
        "verified step": variant(verify_every=1),
    }
    return compare(take_turns(variants, turns), "plain DDP").values()


def _steps_until_named(step: Callable[[], None], kernels: DefectiveKernels) -> tuple[int, int]:
    """Returns the steps until the first verdict, and until "device". Only verified ones run."""
    verifier, first = _C.Verifier(EVERY, _C.MAX_VERIFIED_BYTES, ""), 0
    for number in range(10**7):
        if verifier.begin_step(number) and number > 0:  # The fault just misses a check.
            with kernels:
                step()
        verifier.end_step(False)
        for _, outcome, *_ in verifier.collect(number, ()).verdicts:
            first = first or number
            if outcome == "device":
                return first, number
    raise RuntimeError("the device was not named")


def verify_delay(passes: int, runs: int) -> Iterator[Row]:
    """In one of `passes` passes, a matrix product in bfloat16 has four wrong elements."""
    torch.manual_seed(0)
    step = _step_of(train_gpt.GPT(), 2, "bfloat16")
    with DefectiveKernels(1) as counted:
        step()
    rate = 1 / passes / counted.strikes
    delays = [_steps_until_named(step, DefectiveKernels(rate, seed=seed)) for seed in range(runs)]
    warned, named = zip(*delays, strict=True)
    yield {
        "variant": f"1 pass in {passes}",
        "runs": runs,
        "warned": statistics.median(warned),
        "named": statistics.median(named),
        "slowest": max(named),
    }
