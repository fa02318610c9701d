# SPDX-License-Identifier: MIT
"""Small trainings with faults inside their backward pass, for the tests of the probe."""

# ruff: noqa: NPY002 (the global generator of numpy is part of the training's state)

import collections
import contextlib
import logging
import random

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from ranks import listen, same_on_all

N, BAD = 4, 2
_recent = collections.deque(maxlen=8)
"""Like the variables of a loop, it keeps the batch that a job's first probe() repeats."""


def on_all(body, n=N, **options):
    return same_on_all(n, body, limit=150, **options)


def mlp(seed=0):
    torch.manual_seed(seed)
    layers = nn.Linear(16, 48), nn.GELU(), nn.Linear(48, 48), nn.Tanh(), nn.Dropout(0.1)
    return nn.Sequential(*layers, nn.Linear(48, 4))


def batch(step, size=32):
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    _recent.append(torch.randn(size, 16, generator=generator))
    return _recent[-1]


def corrupt(module, change, rank=BAD):
    """Applies `change` to the gradient of the module's output, on one rank or for None on all."""

    def on_output(module, args, output):
        if output.requires_grad:
            output.register_hook(change)

    if rank in (None, dist.get_rank()):
        return module.register_forward_hook(on_output)
    return contextlib.nullcontext()


def slightly(gradient):
    return gradient * (1 + 1e-4)


def train(model, steps, loss=None, optimizer=None):
    optimizer = optimizer or torch.optim.AdamW(model.parameters(), 1e-2)
    for step in range(steps):
        optimizer.zero_grad()
        (loss(step) if loss else model(batch(step)).square().mean()).backward()
        optimizer.step()
    return optimizer


def outcomes(verdicts):
    return [verdict.outcome for verdict in verdicts]


def only(outcome, rank=BAD, n=N):
    return [outcome if other == rank else "healthy" for other in range(n)]


def seed_all(seed):
    for function in (torch.manual_seed, random.seed, np.random.seed):
        function(seed)


def bits(*modules):
    """Returns all that a probe must leave unchanged in these modules, and the next random draws."""
    tensors = [t for module in modules for t in (*module.parameters(), *module.buffers())]
    tensors += [t.grad for t in tensors if t.is_leaf and t.grad is not None]
    local = [t.to_local() if isinstance(t, DTensor) else t for t in tensors]
    return [t.tolist() for t in local], torch.rand(1).item(), random.random(), np.random.rand()


@contextlib.contextmanager
def logged(level=logging.WARNING):
    """Yields a list that afterwards has what rank 0 has logged about probes."""
    said, lines = [], listen(level)
    yield said
    dist.broadcast_object_list(shared := [lines])
    said += [line for line in shared[0] if "probe" in line or "verdict" in line]
