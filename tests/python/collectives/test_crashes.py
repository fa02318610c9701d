# SPDX-License-Identifier: MIT
"""Some of the crashes of crashes.py; `make battery` has them all."""

import random

import pytest
from crashes import all_cases, play


@pytest.mark.parametrize("case", random.Random(1).sample(all_cases(), 60), ids=str)
def test_others_get_the_right_result_or_an_error_that_names_the_rank(case):
    play(case)
