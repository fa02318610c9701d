# SPDX-License-Identifier: MIT
"""Predefined studies, each run by one command: `python -m byzccl lab recipe NAME`."""

from byzccl.lab.recipes.catalog import RECIPES

__all__ = ["RECIPES"]
