# SPDX-License-Identifier: MIT
"""Model-checks the fused all-reduce protocols over all interleavings of a few ranks."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]


@pytest.mark.skipif(not shutil.which("spin"), reason="needs spin")
def test_protocols_hold_and_need_each_of_their_parts():
    run = subprocess.run(
        [sys.executable, "-m", "models", "--quick"],
        env=os.environ | {"PYTHONPATH": str(TESTS / "tools")},
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stdout + run.stderr
