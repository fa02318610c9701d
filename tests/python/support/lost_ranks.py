# SPDX-License-Identifier: MIT
"""A small model, and its expected parameters if some ranks are lost during training."""

from __future__ import annotations

import torch

import byzccl

STEPS = 8


def model(device: str = "cpu") -> torch.nn.Module:
    torch.manual_seed(0)
    layers = (torch.nn.Linear(30, 50), torch.nn.Tanh(), torch.nn.Linear(50, 3))
    return torch.nn.Sequential(*layers).to(device)


def loss_of(net: torch.nn.Module, rank: int, step: int) -> torch.Tensor:
    inputs = torch.randn(16, 30, generator=torch.Generator().manual_seed(100 * step + rank))
    return net(inputs.to(next(net.parameters()).device)).square().mean()


def expected(
    n: int, lost: tuple[int, ...], at: int, device: str = "cpu", ranks_per_voter: int = 1
) -> list[torch.Tensor]:
    """Returns the final parameters when the ranks in `lost` are excluded from step `at` on."""
    net = model(device)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    for step in range(STEPS):
        ranks = [rank for rank in range(n) if rank not in lost or step < at]
        gradients = []
        for rank in ranks:
            net.zero_grad()
            loss_of(net, rank, step).backward()
            gradients.append(torch.cat([p.grad.flatten() for p in net.parameters()]))
        means = torch.stack(gradients).unflatten(0, (-1, ranks_per_voter)).mean(1)
        flat = byzccl.aggregate(means, "krum(f=1)")
        parts = flat.split([p.numel() for p in net.parameters()])
        for parameter, part in zip(net.parameters(), parts, strict=True):
            parameter.grad = part.view_as(parameter).clone()
        optimizer.step()
    return [parameter.detach().cpu() for parameter in net.parameters()]
