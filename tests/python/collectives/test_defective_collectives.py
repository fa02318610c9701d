# SPDX-License-Identifier: MIT
"""The simulation of collectives that are silently wrong."""

import pytest

from byzccl import InvalidArgument
from byzccl.attack import DefectiveCollectives
from defective import N, check_own, check_torch
from ranks import on_ranks


@on_ranks(N, fresh=True)
def test_every_form_goes_wrong_only_while_the_defect_is_on(rank: int) -> None:
    check_torch(rank, "cpu", "zeros tail exponent scale stale order nan bit bit_in_result")
    check_own(rank, "cpu")


def test_mistakes_are_named() -> None:
    mistakes = {"rate": 2, "collectives": ["recv"], "kind": "cut", "min_elements": 0, "peer": "1"}
    for name, value in mistakes.items():
        with pytest.raises(InvalidArgument, match=name):
            DefectiveCollectives(**{name: value})
    with DefectiveCollectives(0, "byzccl") as link, pytest.raises(InvalidArgument, match="nested"):
        link.__enter__()
