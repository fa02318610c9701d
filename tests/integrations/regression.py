# SPDX-License-Identifier: MIT
"""The small regression that the tests of most frameworks train."""

import torch
from torch.distributed.tensor import DTensor


def network(kind=torch.nn.Sequential, inputs=7, outputs=3):
    """Most sizes are no multiple of the number of ranks, so shards are padded."""
    torch.manual_seed(0)
    return kind(torch.nn.Linear(inputs, 9), torch.nn.Tanh(), torch.nn.Linear(9, outputs))


def loss_of(model, seed, inputs=7):
    x = torch.randn(64, inputs, generator=torch.Generator().manual_seed(seed)) + 1
    x = x.to(next(model.parameters()).dtype)
    return (model(x) - x.sum(1, keepdim=True)).square().mean() / 20


def flat(parameters):
    whole = (p.full_tensor() if isinstance(p, DTensor) else p for p in parameters)
    return torch.cat([p.detach().flatten() for p in whole]).float()
