# SPDX-License-Identifier: MIT
"""The futures of asynchronous reductions, and a DDP hook that returns them."""

import time

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import on_ranks


def hook(rule, bucket):
    work = byzccl.all_reduce(bucket.buffer(), rule, async_op=True)
    return work.get_future().then(lambda future: future.value()[0])


@on_ranks(3)
def test_a_future_does_not_block_and_has_the_result(rank: int) -> None:
    communicator = byzccl.Communicator()

    def reduce_again(done: torch.futures.Future) -> torch.Tensor:
        return communicator.all_reduce(done.value()[0] * rank, "mean").get_future().wait()[0]

    if rank > 0:
        dist.barrier()
    with torch.inference_mode():
        x = torch.full((4, 2), 2.0**rank)
        work = communicator.all_reduce(x[:, 0], "median")
    future = work.get_future().then(reduce_again)
    if rank == 0:
        assert not future.done()
        dist.barrier()
    assert future.wait().tolist() == [2] * 4 and x.tolist() == [[2, 2**rank]] * 4
    assert work.wait() and work.get_future().value()[0].data_ptr() == x.data_ptr()

    exchange = communicator.begin("median")
    for size in (1, 2):
        exchange.add(torch.full((size,), float(rank * size)))
    assert [each.tolist() for each in exchange.finish().get_future().wait()] == [[1], [2, 2]]


@on_ranks(3)
def test_callbacks_keep_the_order_of_reductions_and_may_wait_for_other_futures(rank: int) -> None:
    communicator = byzccl.Communicator()

    def start(value):
        return communicator.all_reduce(torch.full((4,), float(value)), "median")

    def chained(value):
        work = start(value)
        if rank > 0:
            work.wait()  # The callback then runs in this thread.
        return work.get_future().then(lambda _: start(10 * value).get_future().wait()[0])

    time.sleep(0.2 * (rank > 0))
    futures = [chained(value) for value in (1, 2, 3)]
    assert [each.wait()[0].item() for each in futures] == [10, 20, 30]

    time.sleep(0.2 * (rank > 0))
    first, second = (work.get_future() for work in [start(6), start(2)])
    assert first.then(lambda done: done.value()[0] / second.wait()[0]).wait().tolist() == [3] * 4


@on_ranks(2)
def test_an_error_reaches_the_future_and_the_handle(rank: int) -> None:
    communicator = byzccl.Communicator()
    work = communicator.all_reduce(torch.ones(1 + rank), "mean")
    with pytest.raises(RuntimeError, match="MismatchError"):
        work.get_future().wait()
    with pytest.raises(byzccl.MismatchError):
        work.wait()
    dist.barrier()
    if rank == 0:
        future = communicator.all_reduce(torch.ones(1), "mean").get_future()
        communicator.abort("enough")
        with pytest.raises(RuntimeError, match=r"TransportError.*enough"):
            future.wait()
        assert communicator.failure is not None
    dist.barrier()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@on_ranks(3)
def test_a_ddp_hook(rank: int, dtype: torch.dtype) -> None:
    def gradient(model: nn.Module, seed: int) -> torch.Tensor:
        model.zero_grad()
        torch.manual_seed(seed)
        model(torch.randn(8, 16, dtype=dtype)).square().sum().backward()
        return torch.cat([each.grad.flatten() for each in model.parameters()])

    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 4)).to(dtype)
    wanted = torch.stack([gradient(net, seed) for seed in range(3)]).median(0).values
    model = DistributedDataParallel(net, bucket_cap_mb=1e-4)
    model.register_comm_hook("median", hook)
    for _ in range(3):
        assert torch.equal(gradient(model, rank), wanted)

    model = DistributedDataParallel(nn.Linear(16, 4, dtype=dtype))
    model.register_comm_hook("median" if rank else "mean", hook)
    with pytest.raises(RuntimeError, match="MismatchError"):
        gradient(model, rank)
