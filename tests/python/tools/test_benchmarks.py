# SPDX-License-Identifier: MIT
"""The driver of the benchmarks, and the pages that show their stored results."""

import re
import shlex

import numpy as np
import pytest

from benchmarks.__main__ import main, parse
from benchmarks.cases import CASES, OPTIONS
from benchmarks.harness.results import STORED, read
from benchmarks.harness.turns import compare, growth, take_turns
from benchmarks.report import pages, summaries
from docs.examples import train_gpt
from pages import PAGES


@pytest.mark.parametrize("page", pages.PAGES, ids=lambda page: page.name)
def test_the_page_has_the_tables_of_the_stored_results(page):
    assert "<!-- begin: " in page.read_text()
    assert pages.updated(page) == page.read_text(), "run python -m benchmarks --write"


def test_the_stored_faults_are_those_of_the_example():
    assert summaries.descriptions(read(STORED / "gpt_faults.json").rows) == train_gpt.ALL_FAULTS


def test_the_commands_of_the_pages_are_valid():
    text = "\n".join(page.read_text() for page in PAGES)
    commands = re.findall(r"python -m benchmarks ([^`#\n]*)", text)
    assert len(commands) > 20
    for words in map(shlex.split, commands):
        if words not in (["CASE"], ["--help"]):
            parse(words)


def test_every_option_of_a_case_can_be_given():
    assert {key for case in CASES.values() for key in case.options | case.quick} == set(OPTIONS)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("nothing", "there is no case nothing"),
        ("hosts --ranks 4", "--ranks is not an option of hosts"),
        ("node --turns 0", "--turns must be positive"),
        ("node --megabytes -1", "--megabytes must not be negative"),
        ("node --write", "--write takes no other argument"),
    ],
)
def test_bad_arguments_are_refused(arguments, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(arguments.split())
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "stored"),
    [("hosts", True), ("hosts --quick", False), ("hosts --turns 2", False), ("systems", False)],
)
def test_only_a_run_with_the_defaults_replaces_stored_results(arguments, stored):
    ((_, path),) = parse(arguments.split())[1].values()
    assert (path.parent == STORED) == stored


def test_variants_alternate_and_the_warm_up_is_dropped():
    calls = []
    variants = {"a": lambda: calls.append("a"), "b": lambda: calls.extend("bb")}
    measured = take_turns(variants, turns=2, observe=growth("letters", lambda: len(calls)))
    assert "".join(calls) == "abb" * 3
    assert [measured[name]["letters"].tolist() for name in "ab"] == [[[1, 1]], [[2, 2]]]


def test_a_ratio_compares_the_slowest_ranks_of_the_same_turn():
    times = {"a": [[1, 2, 10], [2, 1, 1]], "b": [[1, 8, 10], [6, 1, 1]]}
    measured = {
        name: {"real_time": np.array(ranks), "cpu_time": np.ones((2, 3))}
        for name, ranks in times.items()
    }
    row = compare(measured, "a")["b"]
    assert (row["ratio_q1"], row["ratio"], row["ratio_q3"]) == (2, 3, 3.5)
    assert (row["real_time"], row["fastest_time"], row["cpu_time"]) == (8, 6, 2)
