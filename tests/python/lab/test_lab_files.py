# SPDX-License-Identifier: MIT
"""Tests the experiment files that seed `make fuzz`, including those that exposed a bug."""

import re
from pathlib import Path

import pytest

from byzccl.lab import fields
from byzccl.lab.experiment import SYSTEMS
from experiment_files import expect_experiments_or_a_clear_error, experiments

ROOT = Path(__file__).parents[3]
CORPUS = ROOT / "tests" / "tools" / "fuzz" / "corpus" / "experiments"


def test_the_file_in_the_guide_asks_for_experiments(tmp_path):
    page = (ROOT / "docs" / "guide" / "lab.md").read_text(encoding="utf-8")
    (config,) = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    path = tmp_path / "sweep.toml"
    path.write_text(config)
    assert experiments(path)


def test_the_corpus_has_every_field_and_every_system():
    path = CORPUS / "every_field"
    assert set(fields.read_toml(path)) == {"runs", *fields.HELP}
    assert {one.system for one in experiments(path)} == set(SYSTEMS)


@pytest.mark.parametrize("path", sorted(CORPUS.iterdir()), ids=lambda path: path.name)
def test_a_file_gives_experiments_or_an_error_that_names_it_or_a_field(path):
    expect_experiments_or_a_clear_error(path)
