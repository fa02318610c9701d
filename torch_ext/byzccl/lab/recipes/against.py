# SPDX-License-Identifier: MIT
"""The two settings of `against=` under attack, and the rivals of the attackers' setting."""

from __future__ import annotations

from dataclasses import replace

from byzccl import _C
from byzccl._cli.views.html import Table
from byzccl.lab.experiment import Experiment, grid
from byzccl.lab.recipes.recipe import Recipe, attack_of, pivot
from byzccl.lab.results import Result, grouped

BASE = Experiment(system="sharded", rule="mean", workers=8, byzantine=2, steps=120, lr=0.2)
SKEWED = "dirichlet(alpha=0.1)"
# The four strongest attacks suffice to rank the rivals.
STRONGEST = ["ipm(scale=0.1)", "fang_krum", "optimal_alie", "optimal_ipm"]
ATTACKS = ["none", "nan", "sign_flip(scale=10)", "alie(z=1.5)", *STRONGEST]
RIVALS = ["geometric_median", "nnm+geometric_median", "arc+nnm+geometric_median", "caf"]


def with_setting(e: Experiment, threat: str) -> Experiment:
    """Returns `e` with the rule and the history filter of `against=threat`, for the f of `e`."""
    # The core chooses f = n // 4, so this many ranks give the rule the experiment's f.
    setting = _C.resolve_job(4 * e.declared_f, against=threat)
    return replace(
        e, rule=setting["rule"], momentum=setting["momentum"], history=setting["history"]
    )


SETTINGS = {"mean": BASE} | {
    f'against="{threat}"': with_setting(BASE, threat) for threat in ("faults", "attackers")
}
SETTING_RUNS = {
    e: name
    for name, base in SETTINGS.items()
    for e in grid(base, partition=["iid", SKEWED], attack=ATTACKS)
}
RIVAL_RUNS = grid(
    replace(BASE, partition=SKEWED), rule=[f"{rule}(f={BASE.byzantine})" for rule in RIVALS],
    momentum=[0.0, 0.5, 0.9], attack=STRONGEST,
)  # fmt: skip


def run_of(result: Result) -> Experiment:
    """The run of this recipe that a result repeats, with another seed or under --quick."""
    varied = ("rule", "momentum", "history", "partition", "attack")
    return replace(BASE, **{name: result.settings[name] for name in varied})


def tables(results: list[Result]) -> list[Table]:
    settings = [r for r in results if run_of(r) in SETTING_RUNS]
    rivals = [r for r in results if run_of(r) in RIVAL_RUNS]
    note = "Only the rule and the history filter of a setting are simulated."
    return [
        *(
            pivot(
                mine, f"Accuracy with {partition} data, in percent", "setting",
                lambda r: SETTING_RUNS[run_of(r)], attack_of, note,
            )
            for partition, mine in grouped(settings, lambda r: r.settings["partition"]).items()
        ),
        pivot(
            rivals, f"Accuracy of the rivals with {SKEWED} data, in percent", "rule",
            lambda r: f"{r.settings['rule']}, momentum {r.settings['momentum']:g}", attack_of,
        ),
    ]  # fmt: skip


RECIPE = Recipe(
    name="against",
    title="The settings of against=",
    question="What does each setting keep under attack, and has another rule a better worst case?",
    runs=[*SETTING_RUNS, *RIVAL_RUNS],
    tables=tables,
    source="The sources of arc, nnm, caf and the geometric median are in the rule catalogue. No "
    "published figure is compared.",
)
