# SPDX-License-Identifier: MIT
"""Times each path of the self-test beside torch's all-reduce over NCCL or Gloo."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist

from byzccl import _C
from byzccl._cli.doctor.finding import Finding, tried
from byzccl._cli.doctor.known_collectives import BACKENDS, default_group
from byzccl._cli.doctor.paths import Path, Ranks, paths
from byzccl.errors import InvalidArgument

RULE = "guarded_mean"
BYTES = (400_000, 25_000_000)  # a small model, and DDP's default bucket
CALLS = {"cpu": 3, "cuda": 20}
MOST_IN_RING = 16
"""Each rank of a ring receives all vectors, so a larger one takes too much time and memory."""
REMEDY = "run it again with NCCL_DEBUG=INFO, and attach the output to a bug report"


def _seconds(ranks: Ranks, reduce: Callable[[torch.Tensor], object], size: int) -> float:
    """Returns the mean time of a call on `size` bytes, after one call that is not timed."""
    x = torch.zeros(size // 4, device=ranks.device)

    def run(calls: int) -> float:
        start = time.perf_counter()
        for _ in range(calls):
            reduce(x)
        x[0].item()  # waits for the device
        return (time.perf_counter() - start) / calls

    run(1)
    return run(CALLS[ranks.device.type])


def _text(seconds: list[float], plain: list[float] | None = None) -> str:
    parts = [
        f"{size / 1e6:g} MB in {1e3 * s:.3f} ms" for size, s in zip(BYTES, seconds, strict=True)
    ]
    if plain:
        parts = [
            f"{part} ({s / p:.1f} x)" for part, s, p in zip(parts, seconds, plain, strict=True)
        ]
    return ", ".join(parts)


def _time_path(ranks: Ranks, path: Path, plain: list[float], deadline: float) -> str:
    if path.algorithm == "ring" and ranks.size > MOST_IN_RING:
        return f"not timed with more than {MOST_IN_RING} ranks"
    # The first rank that gets here decides for all.
    if ranks.store.compare_set(f"late/{path}", "", str(time.monotonic() > deadline)) == b"True":
        return "not timed, because the self-test has run out of time"
    communicator = path.connect(ranks, "timing")
    rule = _C.Rule(f"{RULE}(f={1 if ranks.size >= 3 * path.ranks_per_voter else 0})")

    def reduce(x: torch.Tensor) -> None:
        communicator.all_reduce(x, rule).wait()

    try:
        return _text([_seconds(ranks, reduce, size) for size in BYTES], plain)
    except InvalidArgument as error:
        if not path.fused:
            raise
        return f"not available: {error}"


def timings(ranks: Ranks, deadline: float) -> list[Finding]:
    """Returns this rank's times, up to the first failure. All ranks must call it.

    No path is begun once time.monotonic() has passed `deadline`.
    """
    name = BACKENDS[ranks.device.type]
    plain: list[float] = []

    def time_plain() -> str:
        with default_group(ranks, "plain"):
            plain.extend(_seconds(ranks, dist.all_reduce, size) for size in BYTES)
        return _text(plain)

    section = f"time of {RULE} on {ranks.device.type}"
    findings = [tried(section, f"{name}'s sum", time_plain, REMEDY)]
    for path in paths(ranks.device, ranks.size):
        if not findings[-1].broken:
            findings.append(
                tried(section, str(path), partial(_time_path, ranks, path, plain, deadline), REMEDY)
            )
    return findings
