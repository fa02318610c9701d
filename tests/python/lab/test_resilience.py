# SPDX-License-Identifier: MIT
"""Every rule under every adversary stays within the bound that bounds.py derives."""

from __future__ import annotations

import json
import math
from dataclasses import astuple
from functools import cache

import pytest

import byzccl
from byzccl.lab.resilience import matrix
from byzccl.lab.resilience.adversaries import KIND_OF
from byzccl.lab.resilience.bounds import LIMITS, bound, trimmed_mean


@cache
def measured(n, f):
    """Returns the cells of every rule at one size. Several tests read them."""
    return matrix.cells(matrix.rules(), [(n, f)])


@pytest.mark.slow
@pytest.mark.parametrize(("n", "f"), matrix.SIZES)
def test_every_rule_stays_within_its_bound(n, f):
    cells = measured(n, f)
    assert len(cells) > 1000
    assert [cell for cell in cells if not cell.holds] == []
    unbounded = {cell.rule for cell in cells if math.isinf(cell.bound)}
    assert unbounded == {"mean"}, "a new rule needs a bound, or a limit"


@pytest.mark.parametrize("seed", [1, *(pytest.param(k, marks=pytest.mark.nightly) for k in (2, 3))])
def test_bounds_hold_for_single_numbers(seed, monkeypatch):
    """Most rules do worst in one dimension, where all honest vectors deviate on one axis."""
    monkeypatch.setattr(matrix, "COLUMNS", 1)
    cells = matrix.cells(matrix.rules(), [(3, 1), (5, 2), (7, 2), (13, 6)], seed)
    assert [cell for cell in cells if not cell.holds] == []


def test_the_plain_mean_in_place_of_a_rule_is_noticed():
    """The bounds are tight enough to reject the plain mean, and not only under NaN."""
    cells = [cell for cell in measured(11, 2) if cell.rule == "mean"]
    for rule in set(matrix.rules()) - {"mean"}:
        most = bound(matrix.with_f(rule, 11, 2), 11, 2)
        beyond = {cell.kind for cell in cells if cell.distance > most}
        assert {"NaN, Inf", "noise", "sign flip, IPM", "tailored"} <= beyond, rule


def test_the_bound_of_centered_clipped_mean_holds():
    cells = matrix.cells(["clipped_mean(f=2,centered=1)"], [(5, 2), (11, 2)])
    assert cells and all(cell.holds and math.isfinite(cell.bound) for cell in cells)


@pytest.mark.slow
def test_caf_stays_far_within_its_bound():
    """The docs state this tighter limit. The proven bound is too loose to catch a regression."""
    cells = [cell for size in matrix.SIZES for cell in measured(*size) if cell.rule == "caf"]
    assert {(cell.n, cell.f) for cell in cells} == set(matrix.SIZES)
    assert all(cell.distance <= 2 * trimmed_mean(cell.n, cell.f) for cell in cells)


def test_bounds_are_reached():
    """A bound that is reached cannot be improved."""
    reached = {
        cell.rule
        for cell in measured(3, 1)
        if cell.distance >= 0.99 * cell.bound and cell.rule not in LIMITS
    }
    assert {"mda", "smea", "monna", "median", "trimmed_mean"} <= reached


def test_every_attack_on_vectors_takes_part():
    known = {info.name for info in byzccl.attack.attacks() if not info.on_messages}
    assert {attack.partition("(")[0] for attack in KIND_OF} == known


def test_steps_add_to_a_bound():
    alone = bound("median(f=2)", 20, 2)
    assert alone == pytest.approx(math.sqrt(10 / 8))
    assert bound("nnm+median(f=2)", 20, 2) == pytest.approx(math.sqrt(16 / 18 * (1 + 10 / 8)))
    assert bound("clip(tau=2)+median(f=2)", 20, 2) == pytest.approx(alone + 0.25)
    assert bound("krum(f=2,neighbors=3)", 20, 2) == math.inf  # not proven
    assert bound("nnm+cge(f=2)", 20, 2) == math.inf
    assert bound("nnm+clipped_mean(f=2)", 20, 2) == math.inf


def test_the_command(call, tmp_path):
    flags = ("--workers", 7, "--byzantine", 2, "--rule", "krum", "nnm+median", "--out", tmp_path)
    code, text, errors = call("resilience", *flags)
    assert code == 0, errors
    assert "| `nnm+median` |" in text and "beyond their bounds: 0 cells" in text
    worst = json.loads((tmp_path / "resilience.json").read_text())["worst"]
    assert {cell["rule"] for cell in worst} == {"krum", "nnm+median"}
    assert "</svg>" in (tmp_path / "resilience.svg").read_text()


def test_a_rule_beyond_its_bound_fails_the_command(call, tmp_path, monkeypatch):
    monkeypatch.setattr(matrix, "bound", lambda *_: 0.01)
    flags = ("--workers", 7, "--byzantine", 2, "--rule", "krum", "--out", tmp_path, "--json")
    code, text, _ = call("resilience", *flags)
    assert code == 1 and json.loads(text)["broken"]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--workers", 7], "a size needs both"),
        (["--workers", 4, "--byzantine", 2], "n >= 2 f + 1, got n = 4, f = 2"),
        (["--workers", 257, "--byzantine", 2], "workers must be at most 256"),
        (["--rule", "krm"], "did you mean krum"),
        (["--workers", 5, "--byzantine", 2, "--rule", "krum"], "none of krum allows"),
    ],
)
def test_mistakes(call, tmp_path, flags, message):
    code, _, errors = call("resilience", *flags, "--out", tmp_path)
    assert code == 2 and message in errors


def test_a_rule_is_measured_alike_with_and_without_its_f():
    def errors(rule):
        return [astuple(cell)[1:] for cell in matrix.cells([rule], [(7, 2)])]

    for name in ("monna", "sign_majority"):
        assert errors(f"{name}(f=2)") == errors(name)
    assert bound("bucketing(s=2)+mean", 3, 1) == math.inf
