# SPDX-License-Identifier: MIT
"""Measures how each fault of docs/examples/train_gpt.py affects plain DDP and clipped_mean.

The ranks train the example's model on the CPU. A fault begins halfway through a training, so
the runs of one seed and rule share their first half, which is computed once.
"""

from __future__ import annotations

import argparse
import copy
import logging
import os
from collections.abc import Iterator

import torch
import torch.distributed as dist

from benchmarks.harness.ranks import on_ranks
from benchmarks.harness.results import Row
from docs.examples import train_gpt

BATCH, FAULTY_RANK = 8, 1
CPU = torch.device("cpu")

logging.getLogger("byzccl").setLevel(logging.ERROR)  # The rows say who was named.


def arguments(steps: int, seed: int, rule: str, fault: str = "none") -> argparse.Namespace:
    os.environ["WORLD_SIZE"] = str(dist.get_world_size())  # The example checks its arguments by it.
    return train_gpt.parse([
        f"--steps={steps}", f"--seed={seed}", f"--rule={rule}", f"--fault={fault}",
        f"--batch={BATCH}", f"--faulty-rank={FAULTY_RANK}", "--algorithm=sketched",
    ])  # fmt: skip


@on_ranks
def gpt_faults(steps: int, seed: int, rule: str) -> Iterator[Row]:
    """Yields the outcome of one training for each fault."""
    rows, validation_rows = train_gpt.read_text(None)
    args = arguments(steps, seed, rule)
    model, optimizer, _ = train_gpt.build(args, CPU)
    for _ in train_gpt.train(args, model, optimizer, rows, range(steps // 2)):
        pass
    halfway = model.state_dict(), optimizer.state_dict()
    for fault, description in train_gpt.FAULTS.items():
        args = arguments(steps, seed, rule, fault)
        model, optimizer, robust = train_gpt.build(args, CPU)
        model.load_state_dict(halfway[0])
        # The optimizer would otherwise share its tensors with the saved state.
        optimizer.load_state_dict(copy.deepcopy(halfway[1]))
        named: dict[int, Row] = {}
        for step, _ in train_gpt.train(args, model, optimizer, rows, range(steps // 2, steps)):
            for suspect in robust.suspects() if robust else ():
                after, parameter = step - steps // 2 + 1, suspect.deviating_parameter
                named.setdefault(suspect.rank, {"named_after": after, "parameter": parameter})
        yield {
            "variant": fault,
            "label": description,
            "loss": round(train_gpt.validate(model, validation_rows), 4),
            "healthy_named": len(named.keys() - {FAULTY_RANK}),
            **named.get(FAULTY_RANK, {}),
        }
        if robust:
            robust.communicator.close()


@on_ranks
def false_alarms(steps: int, rule: str) -> Iterator[Row]:
    """Counts how often the default watch reports a suspect in `steps` clean steps after warm-up."""
    warm_up = -(-steps // 9)  # The example warms up for a tenth of all steps.
    args = arguments(warm_up + steps, 0, rule)
    rows, _ = train_gpt.read_text(None)
    model, optimizer, robust = train_gpt.build(args, CPU)
    assert robust is not None
    named: set[tuple[int, int]] = set()
    distances: list[float] = []
    for step, _ in train_gpt.train(args, model, optimizer, rows, range(args.steps)):
        records = robust.watch.ranks()
        named |= {(r.rank, r.suspect_since) for r in records if r.suspect_since is not None}
        if step >= warm_up:
            distances += [record.times_farther for record in records]
    yield {
        "variant": "default watch",
        "warm_up": warm_up,
        "named_in_warm_up": sum(since < warm_up for _, since in named),
        "named": sum(since >= warm_up for _, since in named),
        "outliers": sum(times**2 > robust.watch.limits.threshold for times in distances),
        "farthest": round(max(distances), 2),
    }
