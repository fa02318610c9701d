# SPDX-License-Identifier: MIT
"""Runs a sample of the cases in crashes.py. `make battery` runs all of them."""

import random

import pytest
from crashes import all_cases, play


@pytest.mark.parametrize("case", random.Random(1).sample(all_cases(), 15), ids=str)
def test_others_get_the_right_result_or_an_error_that_names_the_rank(case):
    play(case)
