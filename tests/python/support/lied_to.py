# SPDX-License-Identifier: MIT
"""Runs three honest ranks with one malicious rank, and checks the honest ranks' outcomes."""

import hashlib
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch

import byzccl
from liar import Liar
from ranks import run

N = 4
BAD = 2
HONEST = [rank for rank in range(N) if rank != BAD]
TIMEOUT = timedelta(seconds=5)

Outcome = dict[str, Any]


def outcome_of(call: Callable[[], torch.Tensor]) -> Outcome:
    try:
        result = call()
    except byzccl.TransportError as error:
        return {"is": "lost", "suspects": list(error.suspects), "says": str(error)}
    except byzccl.MismatchError as error:
        return {"is": "mismatch", "says": str(error)}
    return {"is": "done", "bits": hashlib.sha256(result.numpy().tobytes()).hexdigest()}


def honest(rank: int, columns: int, algorithm: str) -> Outcome:
    """Repeats its call after a mismatch, which leaves the communicator usable."""
    communicator = byzccl.Communicator(None, algorithm, TIMEOUT)
    x = torch.full((columns,), float(rank))
    while True:
        outcome = outcome_of(lambda: communicator.all_reduce(x, "mda(f=1)").wait() and x)
        if outcome["is"] != "mismatch":
            return outcome


def outcomes(
    lie: Callable[[Liar], None], columns: int = 100_000, algorithm: str = "sharded"
) -> list[Outcome]:
    """Returns the outcome of each honest rank's call. These ranks must exit normally."""

    def body(rank: int) -> Any:
        if rank != BAD:
            return honest(rank, columns, algorithm)
        liar = Liar(TIMEOUT)
        lie(liar)
        time.sleep(60)  # The malicious rank stays connected but silent.

    results = run(N, body, lost={BAD}, limit=40)
    return [results[rank] for rank in HONEST]


def check_named(results: list[Outcome], says: str = "", witness: int | None = None) -> None:
    """Asserts that each rank blames BAD, and also `witness` if only that rank saw the lie."""
    suspects = sorted({BAD, BAD if witness is None else witness})
    for found in results:
        assert found["is"] == "lost", results
        assert found["suspects"] == suspects, results
        assert says in found["says"], results
