# SPDX-License-Identifier: MIT
"""A timeout ends in an error, whichever call of CUDA the calling thread is blocked in."""

import time

import pytest
import torch
import torch.distributed as dist

import byzccl
from gpu import NEEDS_NCCL, on_gpus, sized
from ranks import await_events, mark

pytestmark = NEEDS_NCCL

TIMEOUT = 10
BLOCKERS = {
    "the first launch of a kernel": lambda y: y.sort().values.cumsum(0).erfinv(),
    "a full launch queue": lambda y: [y.add_(1) for _ in range(sized(5000, 50))],
    "cudaFree": lambda y: torch.cuda.empty_cache(),
    "a copy to the host": lambda y: y.cpu(),
}
LATE = len(BLOCKERS)


def test_the_late_rank_is_named_and_the_device_is_released():
    def body(rank):
        y, x = torch.ones(1000, device="cuda").add_(1), torch.ones(sized(100_000, 96)).cuda()
        torch.empty(64 << 20, dtype=torch.uint8, device="cuda")  # It stays in torch's cache.
        dist.barrier()
        communicator = byzccl.Communicator(device="cuda", timeout=TIMEOUT, fused="never")
        for _ in range(3):
            communicator.all_reduce(x, "median").report()
        if rank == LATE:
            return await_events(*BLOCKERS)
        name, block = list(BLOCKERS.items())[rank]
        communicator.all_reduce(x, "median").wait()
        block(y)
        with pytest.raises(byzccl.TransportError) as caught:  # noqa: PT012
            while True:
                communicator.poll()
                time.sleep(0.05)
        assert list(caught.value.suspects) == [LATE] and x.isnan().all()
        return mark(name)

    on_gpus(LATE + 1, body, limit=6 * TIMEOUT)
