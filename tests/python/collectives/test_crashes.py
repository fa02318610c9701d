# SPDX-License-Identifier: MIT
"""Runs a sample of the cases in crashes.py. `make battery` runs all of them."""

import random

import pytest
from crashes import all_cases, play

# Groups of eight ranks take five times as long, so their cases run with four ranks here.
CASES = [
    case._replace(n=min(case.n, 4), victim=min(case.victim, 3))
    for case in random.Random(1).sample(all_cases(), 15)
]


@pytest.mark.parametrize("case", CASES, ids=str)
def test_others_get_the_right_result_or_an_error_that_names_the_rank(case):
    play(case)
