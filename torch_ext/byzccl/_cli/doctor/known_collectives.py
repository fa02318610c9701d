# SPDX-License-Identifier: MIT
"""Calls of torch's own collectives whose results are known exactly."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
import torch.distributed as dist

from byzccl._cli.doctor.paths import Ranks

BACKENDS = {"cpu": "Gloo", "cuda": "NCCL"}
COLLECTIVES = ("all_reduce", "reduce_scatter", "all_gather", "broadcast", "all_to_all")
_PERIOD = 4093
"""The inputs repeat after a prime number of elements, so that a misplaced chunk shows."""


@contextmanager
def default_group(ranks: Ranks, purpose: str) -> Iterator[None]:
    """Initializes torch.distributed for the block. All ranks must call it."""
    # By default a timeout in NCCL ends the process, which would lose the findings.
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "2"
    backend, store = BACKENDS[ranks.device.type].lower(), dist.PrefixStore(purpose, ranks.store)
    dist.init_process_group(
        backend, store=store, rank=ranks.rank, world_size=ranks.size, timeout=ranks.timeout
    )
    try:
        yield
    finally:
        dist.destroy_process_group()


class Call(NamedTuple):
    collective: str
    dtype: torch.dtype
    size: int
    """About so many bytes are in the larger one of a rank's input and output."""

    def part(self, ranks: int) -> int:
        """Returns the elements for each rank. In bfloat16, they end with an unaligned tail."""
        return max(1, self.size // self.dtype.itemsize // ranks) + 9 * (self.dtype.itemsize == 2)

    def describe(self, ranks: int) -> str:
        dtype = str(self.dtype).removeprefix("torch.")
        return f"{self.collective} of {ranks * self.part(ranks)} {dtype}"


def calls(sizes: Sequence[int]) -> list[Call]:
    dtypes = (torch.float32, torch.bfloat16)
    return [Call(name, dtype, size) for size in sizes for dtype in dtypes for name in COLLECTIVES]


def terms(ranks: int, seed: int) -> torch.Tensor:
    """Returns nonzero integers [ranks, period], whose sums are exact in bfloat16 in any order."""
    most, generator = 256 // ranks, torch.Generator().manual_seed(seed)
    drawn = torch.randint(-most, most, (ranks, _PERIOD), generator=generator)
    return drawn + (drawn >= 0)


def wrong_elements(call: Call, group: dist.ProcessGroup, device: torch.device, seed: int) -> str:
    """Makes the call, and describes this rank's wrong elements. Returns "" if there are none."""
    rank, n = group.rank(), group.size()
    rows, part = terms(n, seed), call.part(n)

    def repeated(periods: torch.Tensor, first: int, count: int) -> torch.Tensor:
        shifted = periods.roll(-first, -1).to(device, call.dtype)
        return shifted.repeat(1, count // _PERIOD + 1)[:, :count].contiguous().view(-1)

    out = x = repeated(rows[rank], 0, n * part)
    if call.collective == "all_reduce":
        right = repeated(rows.sum(0), 0, n * part)
        dist.all_reduce(x, group=group)
    elif call.collective == "broadcast":
        root = seed // len(COLLECTIVES) % n
        right = repeated(rows[root], 0, n * part)
        dist.broadcast(x, group=group, group_src=root)
    elif call.collective == "reduce_scatter":
        right = repeated(rows.sum(0), rank * part, part)
        dist.reduce_scatter_tensor(out := torch.full_like(right, torch.nan), x, group=group)
    elif call.collective == "all_gather":
        right = repeated(rows, 0, part)
        dist.all_gather_into_tensor(out := torch.full_like(right, torch.nan), x[:part], group)
    else:
        right = repeated(rows, rank * part, part)
        dist.all_to_all_single(out := torch.full_like(right, torch.nan), x, group=group)
    if torch.equal(out, right):
        return ""
    wrong = out != right
    at = int(wrong.view(torch.uint8).argmax())
    return (
        f"it has {int(wrong.count_nonzero())} wrong elements, and element {at} is "
        f"{out[at].item():g} instead of {right[at].item():g}"
    )
