# SPDX-License-Identifier: MIT
"""DDP steps with different arguments of robustify(), measured in turns with plain DDP."""

from __future__ import annotations

import statistics
from argparse import ArgumentTypeError
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.step_cost.ddp import Setting, pace_of
from benchmarks.step_cost.models import WIDTH, Pace, make_model
from benchmarks.step_cost.ranks import Body, median_ratio, run, slowest, take_turns
from byzccl.ddp import robustify

BUCKET_MEGABYTES = 8


@dataclass(frozen=True)
class Variant:
    """The arguments of robustify(); without a rule, the variant is plain DDP."""

    rule: str | None = None
    algorithm: str = "sharded"
    by_node: bool = False

    def __str__(self) -> str:
        if self.rule is None:
            return "plain DDP"
        return f"{self.rule}, {self.algorithm}" + ", one voter per node" * self.by_node


PLAIN = Variant()
SHARDED = Variant("clipped_mean(f=1)")
SKETCHED = Variant("clipped_mean(f=1)", "sketched")
SKETCHED_MDA = Variant("mda(f=1)", "sketched")


class Trainer:
    """One rank's model and batch for one variant. `ddp_options` go to DistributedDataParallel."""

    def __init__(self, variant: Variant, setting: Setting, pace: Pace, **ddp_options: Any) -> None:
        torch.manual_seed(0)
        self.model = DistributedDataParallel(make_model(setting.megabytes, pace), **ddp_options)
        torch.manual_seed(1 + dist.get_rank())
        self.batch = torch.randn(setting.batch, WIDTH)
        if variant.rule is not None:
            voters = {"ranks_per_voter": "node"} if variant.by_node else {}
            self.robust = robustify(self.model, variant.rule, algorithm=variant.algorithm, **voters)
        # DDP starts with one bucket and rebuilds its buckets before the second step.
        self.step()
        self.step()

    def step(self) -> None:
        self.model.zero_grad(set_to_none=not self.model.gradient_as_bucket_view)
        self.model(self.batch).square().mean().backward()


def compare(
    setting: Setting,
    variants: Sequence[Variant],
    turns: int,
    seconds: float,
    prepare: Body = lambda rank: None,
    link_bytes: Callable[[int], int] | None = None,
) -> list[dict[str, Any]]:
    """Returns one figure for plain DDP and one for each variant.

    `turns` and `seconds` are the limits of take_turns(), and `prepare` is that of run().
    link_bytes(rank) returns how many bytes the rank's host has sent so far; with it, a figure also
    has the bytes of one step on the busiest link.
    """
    cases = {str(variant): variant for variant in (PLAIN, *variants)}

    def body(rank: int) -> dict[str, Any]:
        pace = pace_of(setting)
        steps = {
            name: Trainer(variant, setting, pace, bucket_cap_mb=BUCKET_MEGABYTES).step
            for name, variant in cases.items()
        }
        counters: list[int] = []

        def read_counter() -> None:
            if link_bytes is not None:
                dist.barrier()  # All ranks have received everything of the previous step.
                counters.append(link_bytes(rank))

        times = take_turns(steps, turns, seconds, before=read_counter)
        read_counter()
        sent = [after - before for before, after in pairwise(counters)][len(cases) :]
        return {name: (times[name], sent[k :: len(cases)]) for k, name in enumerate(cases)}

    ranks = run(setting.n, body, prepare)
    times, sent = (
        {name: slowest([rank[name][part] for rank in ranks]) for name in cases} for part in (0, 1)
    )
    figures = []
    for name in cases:
        ratios = [a / b for a, b in zip(times[name], times[str(PLAIN)], strict=True)]
        lower, middle, upper = statistics.quantiles(ratios, n=4, method="inclusive")
        figure = {
            "case": name,
            "n": setting.n,
            "megabytes": setting.megabytes,
            "turns": len(ratios),
            "seconds": statistics.median(times[name]),
            "times_ddp": middle,
            "times_ddp_quartiles": [lower, upper],
        }
        line = f"  {name:48} {1e3 * figure['seconds']:6.0f} ms, {middle:.3f} times plain DDP"
        line += f" (quartiles {lower:.3f}, {upper:.3f})"
        if link_bytes is not None:
            figure["link_bytes"] = statistics.median(sent[name])
            figure["bytes_times_ddp"] = median_ratio(sent[name], sent[str(PLAIN)])
            line += f", {figure['bytes_times_ddp']:.3f} times its bytes"
        print(line, flush=True)
        figures.append(figure)
    return figures


def check_turns(text: str) -> int:
    """Parses --turns."""
    if int(text) < 2:
        raise ArgumentTypeError("quartiles need at least 2 turns")
    return int(text)
