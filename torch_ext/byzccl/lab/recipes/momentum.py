# SPDX-License-Identifier: MIT
"""Worker momentum and nearest-neighbour mixing against attacks that hide in gradient noise."""

from __future__ import annotations

from byzccl.lab.experiment import Experiment, grid
from byzccl.lab.recipes.recipe import Recipe, by_rule

BASE = Experiment(workers=15, byzantine=4, steps=150, lr=0.3, partition="dirichlet(alpha=1)")
RULES = ["krum", "nnm+krum", "median", "nnm+median", "trimmed_mean", "nnm+trimmed_mean"]


RECIPE = Recipe(
    name="momentum",
    title="Momentum and NNM against ALIE",
    question="Do momentum at the workers and mixing with nearest neighbours help?",
    runs=grid(BASE, attack=["alie(z=1.5)", "optimal_alie"], rule=RULES, momentum=[0.0, 0.9, 0.99]),
    tables=lambda results: by_rule(results, lambda r: f"momentum {r.settings['momentum']:g}"),
    source="Karimireddy, He, Jaggi, ICML 2021 (momentum) and Allouah et al., AISTATS 2023 (NNM) "
    "report that both are needed under ALIE; their models are larger.",
)
