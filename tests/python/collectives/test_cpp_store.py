# SPDX-License-Identifier: MIT
"""Where the store of a C++ job listens."""

import os
import subprocess
import time

import pytest
from cpp_loop import LOOP, NEEDS_LOOP

from ranks import free_port, listeners_on

pytestmark = [pytest.mark.slow, NEEDS_LOOP]


def test_the_store_of_a_local_job_listens_on_loopback():
    port, deadline = free_port(), time.monotonic() + 120
    job = {"RANK": "0", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "MASTER_PORT": str(port)}
    variables = os.environ | job | {"MASTER_ADDR": "127.0.0.1"}
    with subprocess.Popen([LOOP, "faults", "cpu"], env=variables) as first:  # It waits for rank 1.
        try:
            while not (found := listeners_on(port)):
                assert first.poll() is None and time.monotonic() < deadline
                time.sleep(0.05)
        finally:
            first.kill()
    assert found == ["127.0.0.1"]
