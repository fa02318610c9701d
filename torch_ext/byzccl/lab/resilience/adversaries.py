# SPDX-License-Identifier: MIT
"""The adversaries of the resilience matrix: each attack on vectors, at several strengths."""

from __future__ import annotations

import torch

from byzccl.attack import Adversary, craft

KINDS = {
    "honest": ("none",),
    "mimic": ("mimic",),
    "ALIE": ("alie(z=0.5)", "alie(z=1)", "alie(z=1.5)", "alie(z=3)"),
    "min-max, min-sum": (
        "min_max(perturbation=unit)", "min_max(perturbation=std)", "min_max(perturbation=sign)",
        "min_sum(perturbation=unit)", "min_sum(perturbation=std)", "min_sum(perturbation=sign)",
    ),
    "Fang": ("fang_krum", "fang_trim", "fang_trim(scale=10)"),
    "tailored": ("optimal_alie", "optimal_ipm", "adaptive", "burst", "erase"),
    "sign flip, IPM": (
        "ipm(scale=0.1)", "ipm(scale=1.1)", "ipm(scale=10)", "sign_flip(scale=1)",
        "sign_flip(scale=1000)", "sign_flip(scale=1e6)",
    ),
    "dissensus": ("dissensus(scale=1)", "dissensus(scale=10)"),
    "late, drifting": ("stale", "drift(rate=0.01)", "drift(rate=0.1)"),
    "constant": ("constant(value=0)", "constant(value=1)", "constant(value=-1e6)"),
    "noise": ("gaussian(sigma=1)", "gaussian(sigma=1000)", "uniform(scale=10)"),
    "one value": (
        "spike(value=3)", "spike(value=1e30)", "bit_flip(bit=30)", "bit_flip(bit=31,count=8)",
    ),
    "NaN, Inf": ("nan", "inf"),
}  # fmt: skip
"""The attacks by kind, from subtle to obvious."""
KIND_OF = {attack: kind for kind, attacks in KINDS.items() for attack in attacks}

STEP = 100
"""The step at which the vectors are sent: enough for drift to matter."""


def possible(attack: str, n: int, f: int) -> bool:
    """Whether the attack is defined for n and f: fang_krum runs Krum, which needs n >= 2 f + 3."""
    return attack != "fang_krum" or n >= 2 * f + 3


def colluders(attack: str, honest: torch.Tensor, earlier: torch.Tensor, f: int) -> torch.Tensor:
    """The vectors [f, d] of f colluders who know the honest ones [h, d], now and a step earlier."""
    rows = []
    for rank in range(f):
        adversary = Adversary(attack)
        for step, vectors in ((STEP - 1, earlier), (STEP, honest)):
            row = adversary.craft(vectors, n=len(honest) + f, f=f, rank=rank, step=step)
        rows.append(row)
    return torch.stack(rows)


def tailored(attack: str, honest: torch.Tensor, f: int, rule: str) -> torch.Tensor:
    """Like colluders(), for an attack that queries the rule: f copies of one vector."""
    row = craft(honest, attack, n=len(honest) + f, f=f, rank=0, step=STEP, rule=rule)
    return row.expand(f, -1)
