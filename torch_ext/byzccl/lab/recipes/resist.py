# SPDX-License-Identifier: MIT
"""Krum, Brute and Bulyan in ring all-reduce under injected adversaries: which resists best?"""

from __future__ import annotations

from byzccl._cli.views.html import Table
from byzccl.lab.experiment import Experiment, grid
from byzccl.lab.recipes.against import with_setting
from byzccl.lab.recipes.recipe import Recipe, attack_of, pivot, rule_of
from byzccl.lab.results import Result

ATTACKS = [
    "none", "sign_flip(scale=10)", "label_flip", "ipm(scale=0.5)", "alie(z=1.5)", "min_max",
    "optimal_alie",
]  # fmt: skip
# Bulyan needs 11 ranks for 2 attackers.
BASE = Experiment(
    system="ring", rule="mean", workers=11, byzantine=2, model="strided_cnn", steps=100, batch=16,
    lr=0.1, schedule="cosine", optimizer_momentum=0.9, evaluations=1,
)  # fmt: skip
DEFENCES = [
    BASE,
    *grid(BASE, rule=["krum", "brute", "bulyan"], history=[False, True]),
    with_setting(BASE, "attackers"),
]


def name_of(result: Result) -> str:
    if rule_of(result) == DEFENCES[-1].rule:
        return 'against="attackers"'
    return rule_of(result) + (" with history" if result.settings["history"] else "")


def tables(results: list[Result]) -> list[Table]:
    note = "Brute is mda: the mean of the n - f gradients that lie closest together."
    return [
        pivot(results, "Accuracy in ring all-reduce, in percent", "rule", name_of, attack_of, note)
    ]


RECIPE = Recipe(
    name="resist",
    title="Krum, Brute, Bulyan and the mean in ring all-reduce",
    question="Which rule resists best under each adversary, and what does the history filter add?",
    runs=[e for defence in DEFENCES for e in grid(defence, attack=ATTACKS)],
    tables=tables,
    source="Yerrapragada, KTH 2021, asks this question; of its answers only the abstract could be "
    "read, without figures.",
)
