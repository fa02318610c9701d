# SPDX-License-Identifier: MIT
"""Robust rules when workers hold different data."""

from __future__ import annotations

from byzccl.lab.experiment import Experiment, grid
from byzccl.lab.recipes.recipe import Recipe, by_rule

BASE = Experiment(workers=10, byzantine=2, steps=150, lr=0.2, momentum=0.9)
PARTITIONS = [
    "iid",
    "gamma(similarity=0.5)",
    "dirichlet(alpha=1)",
    "dirichlet(alpha=0.1)",
    "extreme",
]


RECIPE = Recipe(
    name="heterogeneity",
    title="Heterogeneous data",
    question="How much of a rule's accuracy is left when workers hold different labels?",
    runs=grid(
        BASE, attack=["none", "mimic", "alie(z=1.5)"],
        rule=[
            "mean", "krum", "median", "trimmed_mean", "nnm+trimmed_mean", "bucketing(s=2)+median",
        ],
        partition=PARTITIONS,
    ),
    tables=lambda results: by_rule(results, lambda r: r.settings["partition"]),
    source="Karimireddy, He, Jaggi, ICLR 2022 (bucketing, mimic) and Allouah et al., 2023 (NNM): "
    "plain robust rules lose accuracy on heterogeneous data even without attackers.",
)  # fmt: skip
