# SPDX-License-Identifier: MIT
"""Measures how each fault of docs/examples/train_gpt.py affects plain PyTorch and byzccl.

The ranks train the example's model on the CPU. A fault begins halfway through a training, so
the runs of one seed and rule share their first half, which is computed once. A resumed run begins
with a check. The example has one there too if its period divides half of the steps.
"""

from __future__ import annotations

import argparse
import copy
import logging
import os
from collections.abc import Iterator
from contextlib import nullcontext

import torch
import torch.distributed as dist

import byzccl
from benchmarks.harness.ranks import on_ranks
from benchmarks.harness.results import Row
from docs.examples import train_gpt

FAULTY_RANK = 1
GROUP = -1
"""The rank of a verdict on a collective."""
CPU = torch.device("cpu")

logging.getLogger("byzccl").setLevel(logging.ERROR)  # The rows say who was named.


def arguments(rule: str, **options: object) -> argparse.Namespace:
    """The rule "default" is the one that the example's `against` chooses."""
    os.environ["WORLD_SIZE"] = str(dist.get_world_size())  # The example checks its arguments by it.
    options |= {"faulty_rank": FAULTY_RANK} | ({} if rule == "default" else {"rule": rule})
    fsdp = options.pop("fsdp", False)
    flags = [f"--{k.replace('_', '-')}={value}" for k, value in options.items()]
    return train_gpt.parse([*flags, "--fsdp"] if fsdp else flags)


def named(robust: byzccl.ddp.Robust | byzccl.fsdp.Robust | None) -> dict[int, str]:
    """Returns the evidence against each suspect, each faulty device and the group."""
    if robust is None:
        return {}
    checks = {"device": "verification", "collective": "wrong sum"}
    found = {v.rank: checks[v.outcome] for v in robust.verdicts() if v.outcome in checks}
    for record in robust.watch.ranks():
        if record.suspect_since is not None:
            found[record.rank] = "order test" if record.only_warns else "outlier"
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
    for fault in train_gpt.ALL_FAULTS if faults == ("all",) else faults:
        args, link = arguments(rule, fault=fault, **options), train_gpt.link_of(fault)
        first: dict[int, Row] = {}
        with link if fault.endswith("link") else nullcontext():
            parts = model, optimizer, robust = train_gpt.build(args, CPU)
            # The optimizer would otherwise share its tensors with the saved state.
            for part, state in zip(filter(None, parts), copy.deepcopy(halfway), strict=True):
                part.load_state_dict(state)
            for step, _ in train_gpt.train(args, model, optimizer, rows, range(half, args.steps)):
                link.rate = train_gpt.link_fails(args, step + 1)
                for rank, evidence in named(robust).items():
                    first.setdefault(rank, {"named_at": step, "named_by": evidence})
        culprit = GROUP if fault.endswith("link") else FAULTY_RANK
        row = {
            "variant": fault,
            "label": train_gpt.ALL_FAULTS[fault],
            "loss": round(train_gpt.validate(model, validation_rows), 4),
            "healthy_named": len(first.keys() - {FAULTY_RANK, culprit}),
            **first.get(culprit, {}),
        }
        if not args.fsdp and train_gpt.compare_replicas(model) == "different":
            worst = torch.tensor(row["loss"])
            dist.all_reduce(worst, dist.ReduceOp.MAX)
            row["worst_replica_loss"] = round(float(worst), 4)
        if robust:
            if culprit == GROUP:
                row["discarded"] = int(robust.metrics()["byzccl/discarded_sums"])
            row["verdict"] = next((v.outcome for v in robust.verdicts() if v.rank == culprit), "")
            robust.watch.close()
            if isinstance(robust, byzccl.ddp.Robust):
                robust.communicator.close()
            else:
                robust.communicators[0].close()  # The model has one mesh.
        yield row
