# SPDX-License-Identifier: MIT
"""stalls.py pauses a command's descendants, and preserves their signals and the exit code."""

import subprocess
import sys
from pathlib import Path

import pytest

STALLS = Path(__file__).parents[1] / "support" / "stalls.py"

# The child sends itself signals until its parent has seen it paused 30 times.
PROGRAM = """
import mmap, os, signal, sys, time
enough = mmap.mmap(-1, 1)
child = os.fork()
if child == 0:
    sent, heard = 0, []
    signal.signal(signal.SIGUSR1, lambda *_: heard.append(1))
    while not enough[0]:
        signal.raise_signal(signal.SIGUSR1)
        sent += 1
    print("lost", sent - len(heard), "signals", flush=True)
    os._exit(0)
seen, end = 0, time.monotonic() + 45
while seen < 30 and time.monotonic() < end:
    with open(f"/proc/{child}/stat") as file:
        seen += file.read().rpartition(")")[2].split()[0] == "t"
    time.sleep(0.01)
enough[0] = 1
os.waitpid(child, 0)
print("held", seen, "times")
sys.exit(7)
"""


def test_a_child_is_held_and_keeps_its_signals():
    command = [sys.executable, STALLS, "--rate", "200", "--longest", "0.01"]
    done = subprocess.run(
        [*command, sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120
    )
    if "cannot stall" in done.stderr:
        pytest.skip(done.stderr.strip())
    assert done.stdout.startswith("lost 0 signals\nheld 30 times\n"), done.stdout + done.stderr
    assert done.returncode == 7
