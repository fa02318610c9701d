# SPDX-License-Identifier: MIT
"""Predefined studies, each run by one command: `python -m byzccl lab recipe NAME`."""

from __future__ import annotations

from byzccl.lab.recipes import (
    against,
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
    for module in (against, resist, topologies, contraction, momentum, heterogeneity, dumbbell)
}
