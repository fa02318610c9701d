# SPDX-License-Identifier: MIT
"""Tests the experiment files that seed `make fuzz`, including those that exposed a bug."""

from pathlib import Path

import pytest

from byzccl.lab import fields
from byzccl.lab.experiment import SYSTEMS
from experiment_files import expect_experiments_or_a_clear_error, experiments

ROOT = Path(__file__).parents[3]
CORPUS = ROOT / "tests" / "tools" / "fuzz" / "corpus" / "experiments"


def test_the_corpus_has_every_field_and_every_system():
    path = CORPUS / "every_field"
    assert set(fields.read_toml(path)) == {"runs", *fields.HELP}
    assert {one.system for one in experiments(path)} == set(SYSTEMS)


@pytest.mark.parametrize("path", sorted(CORPUS.iterdir()), ids=lambda path: path.name)
def test_a_file_gives_experiments_or_an_error_that_names_it_or_a_field(path):
    expect_experiments_or_a_clear_error(path)
