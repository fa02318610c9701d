# SPDX-License-Identifier: MIT
"""Trains a healthy job on data with a rare class, which has the matching weight in the loss."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.harness.ranks import on_ranks
from benchmarks.harness.results import Row

_FEATURES, _BATCH = 8, 32
_SHIFT = 0.6
"""The mean of each feature in the rare class. It is 0 in the other class."""
_RAISED = {"ceiling": 1e6}
_VARIANTS: dict[str, dict[str, Any]] = {
    "plain DDP": {},
    "against faults": {"against": "faults"},
    "against faults, `ceiling=1e6`": {"against": "faults", **_RAISED},
    "against attackers": {"against": "attackers"},
    "against attackers, `ceiling=1e6`": {"against": "attackers", **_RAISED},
    "the same on sketches": {
        "against": "attackers", "algorithm": "sketched", "history": True, **_RAISED
    },
}  # fmt: skip


def _train(options: dict[str, Any], one_in: int, steps: int, seed: int) -> Row:
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(_FEATURES, 16), nn.ReLU(), nn.Linear(16, 1))
    shape = steps, dist.get_world_size(), _BATCH
    labels = (torch.rand(*shape, 1) < 1 / one_in).float()
    inputs = torch.randn(*shape, _FEATURES) + _SHIFT * labels
    model, weight = DistributedDataParallel(net), torch.tensor(one_in - 1.0)
    if options:
        byzccl.robustify(model, **options)
    optimizer = torch.optim.Adam(net.parameters(), 3e-3, fused=True)
    for x, y in zip(inputs[:, dist.get_rank()], labels[:, dist.get_rank()], strict=True):
        optimizer.zero_grad()
        F.binary_cross_entropy_with_logits(model(x), y, pos_weight=weight).backward()
        optimizer.step()
    positive, negative = (net(torch.randn(2000, _FEATURES) + shift) for shift in (_SHIFT, 0))
    return {
        "recall": (positive > 0).float().mean().item(),
        "auc": (positive > negative.T).float().mean().item(),
    }


@on_ranks
def rare_class(one_in: int, steps: int, seed: int) -> Iterator[Row]:
    """Yields the recall of the rare class, and the area under the ROC curve."""
    logging.getLogger("byzccl").setLevel(logging.ERROR)
    for name, options in _VARIANTS.items():
        yield {"variant": name} | _train(options, one_in, steps, seed)
