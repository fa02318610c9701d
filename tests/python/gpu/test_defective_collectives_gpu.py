# SPDX-License-Identifier: MIT
"""The simulation of collectives that are silently wrong, over NCCL."""

from defective import N, check_own, check_torch
from gpu import NEEDS_NCCL, on_gpus

pytestmark = NEEDS_NCCL


def test_every_form_goes_wrong_only_while_the_defect_is_on() -> None:
    def body(rank: int) -> None:
        check_torch(rank, "cuda", "exponent stale order")
        check_own(rank, "cuda")

    on_gpus(N, body, nccl=True)
