# SPDX-License-Identifier: MIT
"""Measures how each fault of docs/examples/train_gpt.py affects plain DDP and byzccl.

The ranks train the example's model on the CPU. A fault begins halfway through a training, so
the runs of one seed and rule share their first half, which is computed once. A resumed run counts
the steps to its next probe from 0. It therefore probes at the same steps as the example only if
`probe_every` divides half of the steps.
"""

from __future__ import annotations

import argparse
import copy
import logging
import os
from collections.abc import Iterator

import torch
import torch.distributed as dist

import byzccl
from benchmarks.harness.ranks import on_ranks
from benchmarks.harness.results import Row
from docs.examples import train_gpt

FAULTY_RANK = 1
CPU = torch.device("cpu")

logging.getLogger("byzccl").setLevel(logging.ERROR)  # The rows say who was named.


def arguments(rule: str, **options: object) -> argparse.Namespace:
    """The rule "default" is the one that the example's `against` chooses."""
    os.environ["WORLD_SIZE"] = str(dist.get_world_size())  # The example checks its arguments by it.
    options |= {"faulty_rank": FAULTY_RANK} | ({} if rule == "default" else {"rule": rule})
    return train_gpt.parse([f"--{k.replace('_', '-')}={value}" for k, value in options.items()])


def named(robust: byzccl.ddp.Robust | None) -> dict[int, str]:
    """Returns the evidence against each rank that is a suspect or has a faulty device."""
    found = {}
    for record in robust.watch.ranks() if robust else ():
        if record.suspect_since is not None:
            found[record.rank] = "order test" if record.only_warns else "outlier"
        elif record.verdict == "device":
            found[record.rank] = "probe"
    return found


@on_ranks
def gpt_faults(rule: str, faults: tuple[str, ...], **options: int) -> Iterator[Row]:
    """Yields the outcome of one training for each fault."""
    rows, validation_rows = train_gpt.read_text(None)
    args = arguments(rule, **options)
    half = args.steps // 2
    model, optimizer, robust = train_gpt.build(args, CPU)
    for _ in train_gpt.train(args, model, optimizer, rows, range(half)):
        pass
    halfway = [each.state_dict() for each in (model, optimizer, robust) if each]
    for fault in train_gpt.FAULTS if faults == ("all",) else faults:
        args = arguments(rule, fault=fault, **options)
        parts = model, optimizer, robust = train_gpt.build(args, CPU)
        # The optimizer would otherwise share its tensors with the saved state.
        for part, state in zip(filter(None, parts), copy.deepcopy(halfway), strict=True):
            part.load_state_dict(state)
        first: dict[int, Row] = {}
        for step, _ in train_gpt.train(args, model, optimizer, rows, range(half, args.steps)):
            for rank, evidence in named(robust).items():
                first.setdefault(rank, {"named_at": step, "named_by": evidence})
        yield {
            "variant": fault,
            "label": train_gpt.FAULTS[fault],
            "loss": round(train_gpt.validate(model, validation_rows), 4),
            "healthy_named": len(first.keys() - {FAULTY_RANK}),
            **first.get(FAULTY_RANK, {}),
            **({"verdict": robust.watch.ranks()[FAULTY_RANK].verdict} if robust else {}),
        }
        if robust:
            robust.communicator.close()


@on_ranks
def false_alarms(**options: int) -> Iterator[Row]:
    """Counts the ranks that are named, and the steps that are altered, without any fault."""
    args = arguments("default", **options)
    rows, _ = train_gpt.read_text(None)
    model, optimizer, robust = train_gpt.build(args, CPU)
    assert robust is not None
    ranks: set[int] = set()
    altered = 0
    for _ in train_gpt.train(args, model, optimizer, rows, range(args.steps)):
        ranks |= named(robust).keys()
        report = robust.report()
        altered += bool(report and report.flagged)
    yield {"variant": "healthy", "named": len(ranks), "altered": altered}
