# SPDX-License-Identifier: MIT
"""Runs a command and stalls its threads at random, as a busy machine does.

    python tests/python/support/stalls.py --longest 0.2 python -m pytest tests/python/ddp

A test that passes only if its ranks keep pace with each other then fails far more often. A thread
is paused by ptrace, which sends no signal, so tests can still stop and continue their own ranks.
"""

import argparse
import contextlib
import ctypes
import os
import random
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

# From <sys/ptrace.h> and <sys/wait.h>.
DETACH, SEIZE, INTERRUPT = 17, 0x4206, 0x4207
ALL_THREADS = 0x40000000

SHORTEST = 0.002
"""Seconds of the shortest stall."""

_ptrace = ctypes.CDLL(None).ptrace
_ptrace.argtypes = [ctypes.c_long] * 4
_ptrace.restype = ctypes.c_long


@dataclass
class Stall:
    until: float
    signal: int | None = None
    """None until the thread has stopped, then its pending signal or 0."""


def threads_below(pid: int) -> list[list[int]]:
    """Returns the threads of `pid` and of each descendant, main thread first.

    Only main threads are asked for their children.
    """
    try:
        threads = sorted(map(int, os.listdir(f"/proc/{pid}/task")), key=lambda one: one != pid)
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:  # it has ended
        return []
    return [threads, *(below for child in children for below in threads_below(int(child)))]


def victims(pid: int) -> list[int]:
    """Draws a process, and then its main thread, any one of its threads, or all of them."""
    threads = random.choice(threads_below(pid) or [[pid]])
    return random.choice([threads[:1], [random.choice(threads)], threads])


def stall(pid: int, longest: float, rate: float) -> tuple[int, int]:
    """Stalls threads until the child `pid` ends. Returns its exit code and the count of stalls."""
    held: dict[int, Stall] = {}
    count, next_stall = 0, time.monotonic()
    while True:
        time.sleep(SHORTEST)
        with contextlib.suppress(ChildProcessError):
            while (event := os.waitpid(-1, os.WNOHANG | ALL_THREADS))[0]:
                thread, status = event
                if not os.WIFSTOPPED(status):
                    if thread == pid:
                        return os.waitstatus_to_exitcode(status), count
                    held.pop(thread, None)
                elif thread in held:
                    is_signal = status >> 16 == 0  # Otherwise it is a ptrace event.
                    held[thread].signal = os.WSTOPSIG(status) if is_signal else 0
        now = time.monotonic()
        for thread, one in list(held.items()):
            if one.until <= now and one.signal is not None:
                _ptrace(DETACH, thread, 0, one.signal)
                del held[thread]
        if now >= next_stall:
            next_stall = now + random.expovariate(rate)
            until = now + SHORTEST * (longest / SHORTEST) ** random.random()
            new = [thread for thread in victims(pid) if _ptrace(SEIZE, thread, 0, 0) == 0]
            for thread in new:
                _ptrace(INTERRUPT, thread, 0, 0)
                held[thread] = Stall(until)
            count += bool(new)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--longest", type=float, default=0.2, help="seconds of the longest stall")
    parser.add_argument("--rate", type=float, default=20, help="stalls per second")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    given = parser.parse_args()
    if not given.command:
        parser.error("a command is missing")
    if not Path("/proc/thread-self/children").exists():
        sys.exit("cannot stall: this kernel does not list the children of a process")
    # Python ignores these signals, and the command would inherit that.
    ignored = (signal.SIGPIPE, signal.SIGXFSZ)
    pid = os.posix_spawnp(given.command[0], given.command, os.environ, setsigdef=ignored)
    code, count = stall(pid, given.longest, given.rate)
    print(f"{count} stalls of up to {given.longest:g} s")
    if count == 0:
        sys.exit("cannot stall: this machine forbids ptrace, or the command ended at once")
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
