# SPDX-License-Identifier: MIT
"""The paths that a reduction can take, and how the doctor connects ranks over one of them."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import NamedTuple

import torch
from torch.distributed import PrefixStore, Store

from byzccl import _C
from byzccl._base.variables import variable
from byzccl.options import ALGORITHMS, CommunicatorOptions


class Ranks(NamedTuple):
    """This process's place among the ranks of a check."""

    store: Store
    rank: int
    size: int
    device: torch.device
    timeout: timedelta


class Path(NamedTuple):
    algorithm: str
    fused: bool
    """If true, a call that cannot be fused raises InvalidArgument on all ranks."""
    planned: bool = False
    ranks_per_voter: int = 1

    def __str__(self) -> str:
        voters = f", voters of {self.ranks_per_voter}" * (self.ranks_per_voter > 1)
        return self.algorithm + ", fused" * self.fused + ", planned" * self.planned + voters

    def connect(self, ranks: Ranks, purpose: str, chunk_bytes: int = 0) -> _C.Communicator:
        """Creates a communicator that takes only this path. All ranks must call it."""
        keys = PrefixStore(f"{purpose}/{ranks.device.type}/{self}", ranks.store)
        milliseconds = ranks.timeout // timedelta(milliseconds=1)
        met, store = _C.meet(
            keys,
            ranks.rank,
            ranks.size,
            milliseconds,
            ranks.device,
            ranks_per_voter=self.ranks_per_voter,
        )
        fused = "require" if self.fused else "never"
        options = CommunicatorOptions(
            self.algorithm,
            ranks.timeout,
            integrity="none",  # The self-test compares the results itself, and says what is wrong.
            chunk_bytes=chunk_bytes,
            fused=fused,
            planned=self.planned,
            ranks_per_voter=self.ranks_per_voter,
        )
        return _C.Communicator(met, store, options._core(), device=ranks.device)


def may_fuse(device: torch.device) -> bool:
    return device.type == "cuda" and variable("BYZCCL_FUSED") != "0"


def time_mean(ranks: Ranks, algorithm: str) -> float:
    """Returns the seconds that a mean of 1000 values takes. Raises RuntimeError if it is wrong."""
    communicator = Path(algorithm, fused=False).connect(ranks, "doctor")
    x = torch.full((1000,), 2.0 * ranks.rank + 1, device=ranks.device)
    start = time.perf_counter()
    communicator.all_reduce(x, _C.Rule("mean")).wait()
    if not (x == ranks.size).all():  # That is the mean of the first `size` odd numbers.
        raise RuntimeError(f"a mean of {ranks.size} came out as {x[0].item()}")
    return time.perf_counter() - start


def paths(device: torch.device, size: int) -> list[Path]:
    """The fused paths come last, so that the others are checked even if a fused kernel hangs."""
    fused = ("sharded", "ring") if may_fuse(device) else ()
    planned = ALGORITHMS if device.type == "cuda" else ("sketched",)
    in_pairs = ("sharded",) if size > 2 and size % 2 == 0 else ()
    return [
        *(Path(name, False) for name in ALGORITHMS),
        *(Path(name, False, ranks_per_voter=2) for name in in_pairs),
        *(Path(name, False, planned=True) for name in planned),
        *(Path(name, True) for name in fused),
        *(Path(name, True, planned=True) for name in fused),
    ]
