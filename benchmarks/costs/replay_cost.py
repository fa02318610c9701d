# SPDX-License-Identifier: MIT
"""The cost of byzccl.Replay, as a share of a robust DDP's step.

    python -m benchmarks.costs.replay_cost    # 4 processes, gradients of 25 MB, every=200

Three kinds of step of one model are interleaved: without Replay, through Replay without a replay,
and with a replay. The cost is that of the second, plus the third's extra time divided by `--every`.
The ratios of wall times are noisy, so the benchmark also shows rank 0's time outside the passes.
"""

from __future__ import annotations

import argparse
import statistics
import time

import torch
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.step_cost.models import WIDTH, Pace, make_model
from benchmarks.step_cost.ranks import median_ratio, run, slowest, take_turns

GOAL = 0.015
PLAIN, IDLE, REPLAYED = "plain", "no replay", "replay"


def measure(rank: int, megabytes: float, batch: int, turns: int) -> dict[str, list[float]]:
    """Returns this rank's seconds for each kind of step, and for the watch and Replay alone."""
    torch.manual_seed(0)
    ddp = DistributedDataParallel(make_model(megabytes, Pace()))
    robust = byzccl.ddp.robustify(ddp)
    x = torch.randn(batch, WIDTH, generator=torch.Generator().manual_seed(rank))
    in_passes = 0.0
    outside: list[float] = []

    def loss(x: torch.Tensor) -> torch.Tensor:
        return ddp(x).square().mean()

    class TimedLoss:
        """Stands for a loss, and times its forward and backward pass."""

        def __init__(self, x: torch.Tensor) -> None:
            self.start = time.monotonic()
            self.value = loss(x)
            self.detach = self.value.detach

        def backward(self) -> None:
            nonlocal in_passes
            self.value.backward()
            in_passes = time.monotonic() - self.start

    idle = byzccl.Replay(robust, TimedLoss)  # type: ignore[arg-type]
    busy = byzccl.Replay(robust, loss, every=1)

    def idle_step() -> None:
        start = time.monotonic()
        idle.backward(x)
        outside.append(time.monotonic() - start - in_passes)

    cases = {
        PLAIN: lambda: loss(x).backward(),
        IDLE: idle_step,
        REPLAYED: lambda: busy.backward(x),
    }
    return take_turns(cases, turns, seconds=600, before=ddp.zero_grad) | {"outside": outside}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--megabytes", type=float, default=25)
    parser.add_argument("--batch", type=int, default=256)
    parser.add_argument("--every", type=int, default=200)
    parser.add_argument("--turns", type=int, default=30)
    options = parser.parse_args()
    ranks = run(
        options.ranks, lambda rank: measure(rank, options.megabytes, options.batch, options.turns)
    )
    times = {name: slowest([rank[name] for rank in ranks]) for name in (PLAIN, IDLE, REPLAYED)}
    step = statistics.median(times[PLAIN])
    idle, replayed = (median_ratio(times[name], times[PLAIN]) for name in (IDLE, REPLAYED))
    outside = statistics.median(ranks[0]["outside"]) / step
    replays = (replayed - 1) / options.every
    print(f"A plain step takes {1e3 * step:.1f} ms.")
    print(f"Without a replay it takes {idle:.3f} times as long, {outside:.2%} outside the passes.")
    print(f"With a replay it takes {replayed:.2f} times as long.")
    print(
        f"every={options.every} costs {idle - 1 + replays:.2%} by wall times, and "
        f"{outside + replays:.2%} by the time outside the passes (goal {GOAL:.1%})."
    )


if __name__ == "__main__":
    main()
