# SPDX-License-Identifier: MIT
"""Every run of every recipe is valid, and the recipes' tables reflect the results."""

from __future__ import annotations

import json
from dataclasses import asdict, replace

import pytest

from byzccl import _C
from byzccl.lab.checks import checked
from byzccl.lab.engines import processes
from byzccl.lab.experiment import Experiment
from byzccl.lab.recipes import against, contraction
from byzccl.lab.recipes.catalog import RECIPES
from byzccl.lab.recipes.recipe import SEEDS, pivot, rule_of
from byzccl.lab.results import Result


@pytest.mark.parametrize("name", RECIPES)
def test_every_run_is_possible(name: str) -> None:
    recipe = RECIPES[name]
    assert len(SEEDS) >= 3 and len(recipe.experiments(False)) == len(SEEDS) * len(recipe.runs)
    assert len(set(recipe.experiments(False))) == len(recipe.experiments(False))
    assert {e.split_among for e in recipe.experiments(False)} == {"honest"}
    for experiment in recipe.runs:
        checked(experiment)


def made_up(recipe: str) -> list[Result]:
    """Returns a fake result for every run, with an accuracy that depends on its seed."""
    results = []
    for e in RECIPES[recipe].experiments(False):
        accuracy = 0.7 + 0.05 * e.seed
        results.append(Result(asdict(e), {
            "accuracy": accuracy, "curve": [[0, 0.0, 0.1], [10 * e.seed, 1.0, accuracy]],
            "spread": [0.5, 0.25], "bytes_sent": 1000 * e.steps, "messages": e.steps,
            "seconds": 2.0, "node_accuracy": {str(k): 0.6 for k in range(e.workers)},
            "failed": None,
        }))  # fmt: skip
    return results


@pytest.mark.parametrize("name", RECIPES)
def test_tables(name: str) -> None:
    tables = RECIPES[name].tables(made_up(name))
    assert tables
    for table in tables:
        assert table.rows and all(len(row) == len(table.head) for row in table.rows)


def test_a_pivot_has_means_over_seeds_and_the_worst_of_each_row() -> None:
    results = [
        Result(
            asdict(Experiment(rule=rule, attack=attack, seed=seed)),
            {"accuracy": base + 0.01 * seed, "failed": None},
        )
        for rule, attack, base in (("krum", "none", 0.8), ("krum", "nan", 0.4))
        for seed in (1, 2, 3)
    ]
    table = pivot(results, "title", "rule", rule_of, lambda r: r.attack)
    assert table.head == ["rule", "none", "nan", "worst"]
    assert [cell.text for cell in table.rows[0]] == [
        "krum",
        "82.0 ± 1.0",
        "42.0 ± 1.0",
        "42.0 ± 1.0",
    ]


def test_overheads_are_reported_against_plain_sgd() -> None:
    convergence, throughput = contraction.tables(made_up("contraction"))
    assert [cell.text for cell in convergence.rows[0]][2:4] == ["20", "+0 %"]
    assert throughput.rows[0][2].text == "+0 %"


def test_contraction_has_a_row_for_each_synchronous_variant_with_the_attackers_setting() -> None:
    convergence, _ = contraction.tables(made_up("contraction"))
    assert sum(row[0].text.endswith('against="attackers"') for row in convergence.rows) == 2
    defended = {e.rule for e in contraction.RECIPE.runs if e.history}
    assert len(defended) == 1 and defended.pop().endswith("(f=3)")


@pytest.mark.parametrize("threat", ["faults", "attackers"])
def test_against_runs_the_setting_of_the_core(threat: str) -> None:
    e = against.SETTINGS[f'against="{threat}"']
    setting = _C.resolve_job(e.workers, against=threat)
    assert (e.rule_text, e.momentum) == (setting["rule"], setting["momentum"])
    assert e.history == (threat == "attackers")


def test_bucketing_shows_the_papers_figures_even_beside_a_missing_run():
    results = [r for r in made_up("bucketing") if r.settings["partition"] == "extreme"]
    (table,) = RECIPES["bucketing"].tables(results)
    assert dict(zip(table.head, (cell.text for cell in table.rows[1]), strict=True)) == {
        "rule": "krum", "iid: lab": "-", "iid: paper": "90.36 ± 0.25",
        "extreme: lab": "80.0 ± 5.0", "extreme: paper": "37.33 ± 6.78",
    }  # fmt: skip


def test_resist_has_each_rule_with_and_without_the_history():
    (table,) = RECIPES["resist"].tables(made_up("resist"))
    assert [row[0].text for row in table.rows] == [
        "mean", "krum", "krum with history", "brute", "brute with history", "bulyan",
        "bulyan with history", 'against="attackers"',
    ]  # fmt: skip


@pytest.mark.parametrize("quick", [False, True])
def test_against_fills_every_cell(quick: bool) -> None:
    outcome = {"accuracy": 0.5, "failed": None}
    results = [Result(asdict(e), outcome) for e in against.RECIPE.experiments(quick)]
    iid, skewed, rivals = against.tables(results)
    assert [len(table.rows) for table in (iid, skewed, rivals)] == [3, 3, 12]
    cells = [cell for table in (iid, skewed, rivals) for row in table.rows for cell in row[1:]]
    assert all(cell.text.startswith("50.0") for cell in cells)


@pytest.mark.nightly
@pytest.mark.parametrize("name", RECIPES)
def test_every_recipe_runs_in_its_quick_form(name, call, tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "in_new_interpreter", processes.fork_nodes)
    code, _, errors = call("recipe", name, "--quick", "--out", tmp_path)
    assert code == 0, errors


def test_a_quick_recipe_from_the_command_line(call, tmp_path, monkeypatch):
    whole = RECIPES["momentum"]
    monkeypatch.setitem(RECIPES, "momentum", replace(whole, runs=whole.runs[::18]))
    page = tmp_path / "results.md"
    flags = ("--quick", "--out", tmp_path, "--json", "--markdown", page)
    code, text, errors = call("recipe", "momentum", *flags)
    assert code == 0, errors
    found = json.loads(text)
    assert [one["name"] for one in found["recipes"]] == ["momentum"]
    assert all(one["runs"] == one["wanted"] and not one["ended_early"] for one in found["recipes"])
    assert "**Accuracy under optimal_alie, in percent**" in page.read_text()
