# SPDX-License-Identifier: MIT
"""Counts the steps that `robustify(model)` alters while all ranks are healthy.

Each variant is a small language model with one trait that makes the ranks' gradients differ in a
part of the model or in some steps. Every part is its own bucket or parameter group.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.harness.ranks import on_ranks
from benchmarks.harness.results import Row
from docs.examples.train_gpt import read_text

WIDTH, TOKENS, PASSES = 32, 256, 4

TRAITS = {
    "experts": "four experts with uneven routing",
    "tower": "a tower that one rank uses",
    "scalar": "a learnt temperature",
    "layer drop": "each rank drops layers at random",
    "embedding": "an embedding of rare features",
    "accumulation": f"{PASSES} passes without `no_sync`",
    "one loss": "in every third step one rank alone has a loss",
    "tokens": "log-normal token counts, given as `weights`",
    "unweighted tokens": "the same without `weights`",
}


def _linear(inputs: int = WIDTH, outputs: int = WIDTH) -> nn.Linear:
    return nn.Linear(inputs, outputs, bias=False)


class Model(nn.Module):
    """Predicts a byte from the one before it. All parts run on all ranks, as FSDP requires."""

    def __init__(self, trait: str) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.trait = trait
        self.embedding, self.head = nn.Embedding(256, WIDTH), _linear(WIDTH, 256)
        count = {"experts": 4, "layer drop": 2}.get(trait, 1)
        self.parts = nn.ModuleList(_linear() for _ in range(count))
        if trait == "embedding":
            self.parts[0] = nn.Embedding(256, WIDTH)
        if trait == "scalar":
            self.temperature = nn.Parameter(torch.zeros(1))

    def forward(self, tokens: Tensor) -> Tensor:
        """Returns the mean loss of tokens [count, 2]."""
        x = self.embedding(tokens[:, 0])
        logits = self.head(torch.tanh(x + self._middle(x, tokens[:, 0])))
        if self.trait == "scalar":
            logits = logits * self.temperature.exp()
        return F.cross_entropy(logits, tokens[:, 1])

    def _middle(self, x: Tensor, tokens: Tensor) -> Tensor:
        first = self.parts[0]
        match self.trait:
            case "experts":  # By byte value: punctuation, capitals, "_" and the other letters.
                routes = torch.bucketize(tokens.contiguous(), torch.tensor([64, 90, 96]))
                return sum(
                    (expert(x) * (routes == i)[:, None] for i, expert in enumerate(self.parts)),
                    start=torch.zeros_like(x),
                )
            case "tower":
                return first(torch.randn_like(x) if dist.get_rank() == 1 else torch.zeros_like(x))
            case "layer drop":
                kept = torch.rand(2) < 0.5
                return kept[0] * first(x) + kept[1] * self.parts[1](x.roll(1, 1))
            case "embedding":
                return first(tokens) * (torch.rand(len(x), 1) < 0.002)
        return first(x)


def wrap(model: Model, wrapper: str) -> nn.Module:
    if wrapper == "ddp":
        return DistributedDataParallel(model, bucket_cap_mb=1e-6)
    for part in model.parts:
        fully_shard(part)
    if model.trait == "scalar":  # This leaves the scalar alone in the root's group.
        fully_shard(model.embedding)
        fully_shard(model.head)
    return fully_shard(model)


def backward(
    model: nn.Module,
    trait: str,
    rows: Tensor,
    step: int,
    robust: byzccl.ddp.Robust | byzccl.fsdp.Robust | None = None,
) -> None:
    """Runs the passes of one step on this rank's share of the text `rows`."""
    rank, n = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(step * n + rank)
    count = TOKENS
    if trait.endswith("tokens"):
        count = max(1, round(TOKENS * math.exp(float(torch.randn(())))))
    if robust and trait == "tokens":
        robust.weights = count
    has_loss = trait != "one loss" or step % 3 != 0 or rank == step % n
    for _ in range(PASSES if trait == "accumulation" else 1):
        loss = model(rows[torch.randint(len(rows), (count,)), :2].long())
        (loss * has_loss).backward()


@on_ranks
def healthy(steps: int, wrapper: str, verify_every: int, traits: tuple[str, ...]) -> Iterator[Row]:
    """Yields, for each trait, the altered backward passes, and the suspects and verdicts."""
    logging.getLogger("byzccl").setLevel(logging.ERROR)
    rows, _ = read_text(None)
    for trait in TRAITS if traits == ("all",) else traits:
        model = wrap(Model(trait), wrapper)
        optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
        robust = byzccl.robustify(model, verify_every=verify_every)
        named: set[int] = set()
        byzccl.watch(robust, on_exceed="warn", on_suspect=lambda r, named=named: named.add(r.rank))
        altered = before = 0
        # Accumulation counts passes, so that all variants make equally many reductions.
        for step in range(steps // PASSES if trait == "accumulation" else steps):
            optimizer.zero_grad()
            backward(model, trait, rows, step, robust)
            optimizer.step()
            altered, before = altered + (sum(robust.altered) > before), sum(robust.altered)
        robust.watch.close()
        named.update(verdict.rank for verdict in robust.verdicts())
        yield {"variant": trait, "label": TRAITS[trait], "altered": altered, "named": len(named)}
