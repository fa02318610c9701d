# SPDX-License-Identifier: MIT
"""The recipes by name."""

from __future__ import annotations

from byzccl.lab.recipes import (
    against,
    bucketing,
    contraction,
    dumbbell,
    heterogeneity,
    momentum,
    resist,
    topologies,
)
from byzccl.lab.recipes.recipe import Recipe

RECIPES: dict[str, Recipe] = {
    module.RECIPE.name: module.RECIPE
    for module in (
        against, resist, topologies, contraction, momentum, heterogeneity, bucketing, dumbbell,
    )
}  # fmt: skip
