# SPDX-License-Identifier: MIT
"""Compares each system's traffic formula with the counted bytes and the documented table.

test_lab_processes.py checks that both engines count the same bytes, and
`make schedules` checks ROUNDS against real delays.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.cases.systems import (
    FORMULAS,
    ROUNDS,
    SYSTEMS,
    bytes_by_formula,
    bytes_counted,
    rounds_of_messages,
)
from byzccl.lab.engines.setup import Setup
from byzccl.lab.experiment import Experiment

PAGE = Path(__file__).parents[3] / "docs" / "guide" / "lab.md"


def rows_of_page() -> dict[str, list[str]]:
    """The cells of the table of costs, by system."""
    lines = PAGE.read_text(encoding="utf-8").splitlines()
    begin = next(k for k, line in enumerate(lines) if line.startswith("| system | bytes a step |"))
    found = {}
    for line in lines[begin + 2 :]:
        if not line.startswith("|"):
            break
        name, *cells = (cell.strip() for cell in line.strip("|").split("|"))
        found[name] = cells
    return found


@pytest.mark.parametrize("e", SYSTEMS, ids=lambda e: e.system)
def test_the_formula_is_what_is_counted_and_what_the_page_says(e: Experiment) -> None:
    d = Setup(e).start.numel()
    expected, counted = bytes_by_formula(e, d), bytes_counted(e)
    assert counted == expected
    formula, *numbers = rows_of_page()[e.system]
    assert formula == FORMULAS[e.system]
    assert numbers[:2] == [f"{expected:,.0f}", f"{counted:,.0f}"]
    if e.system not in ROUNDS:
        assert numbers[2] == numbers[1]
        assert numbers[3] == f"{rounds_of_messages(e):g}"
    else:
        assert numbers[3] == str(ROUNDS[e.system])


def test_the_formula_holds_for_other_numbers() -> None:
    for e in SYSTEMS:
        other = replace(e, model="logistic", workers=13, steps=4, gather_every=2)
        if e.system == "byzsgd":
            other = replace(other, servers=6)
        if e.system == "gossip":
            other = replace(other, graph="ring", rule="metropolis")
        d = Setup(other).start.numel()
        # The simulation rounds a shard's bytes down.
        assert bytes_counted(other) == pytest.approx(bytes_by_formula(other, d), abs=other.workers)
