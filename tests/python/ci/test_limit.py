# SPDX-License-Identifier: MIT
"""The limit of ranks.run() tells a hang from a busy machine."""

import os
import time

import pytest

from ranks import run


def test_a_rank_that_hangs_fails_and_shows_its_stack(capfd):
    def hang(_):
        time.sleep(600)

    with pytest.raises(AssertionError, match="rank 0: did not end in time"):
        run(1, hang, init=False, limit=2)
    assert "in hang" in capfd.readouterr().err


def test_the_wait_for_a_core_does_not_count():
    """Three ranks that share one core take three seconds."""
    core = min(os.sched_getaffinity(0))

    def compute(_):
        os.sched_setaffinity(0, [core])
        start = time.process_time()
        while time.process_time() - start < 1:
            pass
        return "done"

    assert run(3, compute, init=False, limit=2.8) == ["done"] * 3
