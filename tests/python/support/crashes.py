# SPDX-License-Identifier: MIT
"""Crashes real processes in the middle of a collective, in many ways and at many moments.

    python tests/python/support/crashes.py                  # all cases; `make battery`
    python tests/python/support/crashes.py --cases 100:200  # a range of cases

Each call on the other ranks must end within three timeouts, with the correct result or an error
that identifies the crashed rank. The cases cycle through the `integrity` levels, under `sharded`
and `sketched`.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import itertools
import os
import signal
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from typing import NamedTuple

import torch

import byzccl
from ranks import die, run, use_huge_pages

TIMEOUT = timedelta(seconds=2)
CALLS = 3
MOMENTS = 14
SIZES = (3, 4, 8)
LEVELS = ("none", "checked", "audited")


def _pause() -> None:
    pid = str(os.getpid())
    resume = ["sh", "-c", f"sleep {TIMEOUT.total_seconds() / 2}; kill -CONT {pid}"]
    os.posix_spawn("/bin/sh", resume, os.environ)
    os.kill(os.getpid(), signal.SIGSTOP)


def _raise() -> None:
    raise RuntimeError("the disk is full")


def _shut(how: int) -> None:
    """Shuts down the connections to other ranks. The store is a file, so it is unaffected."""
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(int(name))) as connection:
            connection.getpeername()  # This raises for a listening socket.
            connection.shutdown(how)


WAYS: dict[str, Callable[[], None]] = {
    "is killed": die,
    "exits": lambda: os._exit(3),
    "stops": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    "stops for half the time limit": _pause,
    "fails with an error of its own": _raise,
    "closes its connections": lambda: _shut(socket.SHUT_RDWR),
    "sends nothing more": lambda: _shut(socket.SHUT_WR),
}


class Case(NamedTuple):
    n: int
    victim: int
    moment: int
    """The index among MOMENTS points that are spread evenly over the victim's messages."""
    way: str
    integrity: str
    algorithm: str = "sharded"


def all_cases() -> list[Case]:
    """Returns all cases. Each size, moment and way has three victims, one per integrity level.

    Under `sketched`, which has no audits, each size, moment and way has one victim.
    """
    sharded = [
        Case(n, victim, moment, way, LEVELS[(v + moment + w) % len(LEVELS)])
        for n in SIZES
        for (v, victim), moment, (w, way) in itertools.product(
            enumerate((0, 1, n - 1)), range(MOMENTS), enumerate(WAYS)
        )
    ]
    sketched = [
        Case(n, (0, 1, n - 1)[(moment + w) % 3], moment, way, LEVELS[(moment + w) % 2], "sketched")
        for n, moment, (w, way) in itertools.product(SIZES, range(MOMENTS), enumerate(WAYS))
    ]
    return sharded + sketched


def _vector(rank: int, call: int) -> torch.Tensor:
    """Returns a rank's input. Rank 0 is a large enough outlier that sketches also exclude it."""
    x = torch.randn(1000, generator=torch.Generator().manual_seed(100 * call + rank))
    return 10 * x if rank == 0 else x


def _rule(algorithm: str, call: int) -> str:
    """Under `sketched` one call decides for each bucket, so that headers overlap with sums."""
    per_bucket = algorithm == "sketched" and call == 1
    return "guarded_mean(f=1,threshold=1e7)" if per_bucket else "mda(f=1)"


def _right(case: Case, call: int) -> torch.Tensor:
    x = torch.stack([_vector(rank, call) for rank in range(case.n)])
    return byzccl.aggregate(x, _rule(case.algorithm, call))


def _reduce(communicator: byzccl.Communicator) -> list[tuple[object, float]]:
    """Returns each call's result and seconds. The first error ends the list."""
    ends: list[tuple[object, float]] = []
    for call in range(CALLS):
        x = _vector(communicator.rank, call)
        start = time.monotonic()
        exchange = communicator.begin(_rule(communicator.algorithm, call))
        exchange.add(x[:300])
        exchange.add(x[300:])
        try:
            exchange.finish().wait()
        except byzccl.TransportError as error:
            return [*ends, (error, time.monotonic() - start)]
        ends.append((x, time.monotonic() - start))
    return ends


@functools.cache
def _messages(n: int, integrity: str, algorithm: str) -> int:
    """Counts a rank's messages in a run without faults or audits, so every moment is reached."""

    def body(rank: int) -> int:
        sent = [0]
        with byzccl.attack.inject(before_message=lambda number: sent.__setitem__(0, number + 1)):
            communicator = byzccl.Communicator(algorithm=algorithm, integrity=integrity)
        _reduce(communicator)
        communicator.close()
        return sent[0]

    tries = 4 if integrity == "audited" else 1  # one run in seven has an audit
    return min(run(n, lambda rank: min(body(rank) for _ in range(tries))))


def play(case: Case) -> str:
    """Runs a case and describes the survivors' outcome. Asserts that all guarantees hold."""
    strikes_at = _messages(case.n, case.integrity, case.algorithm) * case.moment // MOMENTS

    def strike(number: int) -> None:
        if number == strikes_at:
            WAYS[case.way]()

    def body(rank: int) -> list[tuple[object, float]]:
        faults = {"before_message": strike} if rank == case.victim else {}
        with byzccl.attack.inject(**faults):
            communicator = byzccl.Communicator(
                algorithm=case.algorithm, timeout=TIMEOUT, integrity=case.integrity
            )
        return _reduce(communicator)

    results = run(case.n, body, lost={case.victim}, limit=60)
    said = set()
    for rank in set(range(case.n)) - {case.victim}:
        for call, (end, took) in enumerate(results[rank]):
            assert took < 3 * TIMEOUT.total_seconds(), f"{case}: rank {rank} took {took:.1f} s"
            if isinstance(end, byzccl.TransportError):
                if not end.contested:
                    said.add(str(end).split(" (step")[0])
                if end.suspects:
                    assert case.victim in end.suspects, f"{case}: rank {rank} got {end}"
                assert f"rank {case.victim} " in str(end), f"{case}: rank {rank} got {end}"
            else:
                error = 1e-6 if case.algorithm == "sketched" else 0  # Its summation order differs.
                is_right = torch.allclose(end, _right(case, call), rtol=0, atol=error)
                assert is_right, f"{case}: call {call} on {rank}"
    assert len(said) < 2, f"{case}: {said}"
    return "an error that leads to it" if said else "the right results"


def _range(text: str) -> range:
    first, last = text.split(":")
    return range(int(first), int(last))


def main() -> int:
    cases = all_cases()
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", type=_range, default=range(len(cases)), metavar="A:B")
    wanted = parser.parse_args().cases
    ends: Counter[tuple[str, str, str]] = Counter()
    use_huge_pages()
    for number in wanted:
        case = cases[number]
        level = f"{case.algorithm}, {case.integrity}"
        try:
            ends[level, case.way, play(case)] += 1
        except AssertionError as error:
            ends[level, case.way, "a broken promise"] += 1
            print(f"{error}\n  again: {sys.argv[0]} --cases {number}:{number + 1}", flush=True)
    for (level, way, end), count in sorted(ends.items()):
        print(f"{level}, a rank {way}: {count} times the others got {end}")
    return int(any(end == "a broken promise" for *_, end in ends))


if __name__ == "__main__":
    sys.exit(main())
