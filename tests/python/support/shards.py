# SPDX-License-Identifier: MIT
"""Models for fully_shard, and helpers that train them and read their gradients."""

from collections.abc import Callable
from typing import Any

import torch
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

WIDTH = 12

Backward = Callable[[torch.nn.Module, int, int], None]


def net() -> torch.nn.Sequential:
    """Returns the same model on every rank. No layer shards evenly over two or four ranks."""
    torch.manual_seed(3)
    return torch.nn.Sequential(
        torch.nn.Linear(WIDTH, 9), torch.nn.Tanh(), torch.nn.Linear(9, 7), torch.nn.Linear(7, 3)
    )


def mesh_of(replicas: int, shards: int) -> DeviceMesh:
    return init_device_mesh("cpu", (replicas, shards), mesh_dim_names=("replicate", "shard"))


def sharded(model: torch.nn.Sequential | None = None, **options: Any) -> torch.nn.Module:
    """Shards the model into two parameter groups plus the root's, which holds the rest."""
    model = net() if model is None else model
    for layer in (model[0], model[2]):
        fully_shard(layer, **options)
    return fully_shard(model, **options)


def batch(seed: int, step: int) -> torch.Tensor:
    return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(100 * step + seed))


def once(model: torch.nn.Module, seed: int, step: int) -> None:
    model(batch(seed, step)).square().mean().backward()


def shards(model: torch.nn.Module) -> list[torch.Tensor | None]:
    """This rank's part of every gradient."""
    return [None if p.grad is None else p.grad.to_local().clone() for p in model.parameters()]


def gradients(model: torch.nn.Module) -> torch.Tensor:
    """Returns all gradients as one vector. Sharded ones are gathered from all ranks."""
    grads = [p.grad for p in model.parameters()]
    return torch.cat([(g.full_tensor() if isinstance(g, DTensor) else g).flatten() for g in grads])


def unreduced(
    n: int, make: Callable[[], torch.nn.Module] = net, backward: Backward = once
) -> torch.Tensor:
    """Returns the gradients [n, d] of the seeds 0 to n - 1 in the first step, computed alone."""
    nets = [make() for _ in range(n)]
    for seed, alone in enumerate(nets):
        backward(alone, seed, 0)
    return torch.stack([gradients(alone) for alone in nets])


def train(
    model: torch.nn.Module, seed: int, steps: int, backward: Backward = once
) -> list[list[torch.Tensor | None]]:
    """This rank's part of the gradients of every step."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
    seen = []
    for step in range(steps):
        optimizer.zero_grad()
        backward(model, seed, step)
        seen.append(shards(model))
        optimizer.step()
    return seen
