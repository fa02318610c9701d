# SPDX-License-Identifier: MIT
"""Training on GPUs continues as if the lost ranks had stopped participating."""

import os
import signal
from datetime import timedelta

import pytest
import torch
from lost_ranks import STEPS, expected, loss_of, model
from torch.nn.parallel import DistributedDataParallel

import byzccl
from gpu import NEEDS_NCCL, on_gpus
from ranks import hosted_store

pytestmark = NEEDS_NCCL

TIMEOUT = timedelta(seconds=10)


def train(ddp: torch.nn.Module, rank: int, lost: tuple[int, ...] = (), number: int = 0) -> None:
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
    for step in range(STEPS):
        loss = loss_of(ddp, rank, step)
        if rank in lost and step == STEPS // 2:
            os.kill(os.getpid(), number)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=lambda s: s.name)
def test_the_others_train_on(number):
    n, lost = 6, (3,)

    def body(rank):
        net = model("cuda")
        ddp = DistributedDataParallel(net, broadcast_buffers=False, bucket_cap_mb=0.001)
        robust = byzccl.robustify(ddp, "krum(f=1)", timeout=TIMEOUT, survive=True)
        train(ddp, rank, lost, number)
        assert robust.lost == lost
        assert robust.report().participating == (0, 1, 2, 4, 5)
        got = [parameter.detach().cpu() for parameter in net.parameters()]
        for one, right in zip(got, expected(n, lost, STEPS // 2, "cuda"), strict=True):
            torch.testing.assert_close(one, right, rtol=1e-3, atol=1e-5)
        return got

    first, *others = (x for x in on_gpus(n, body, lost=lost) if x is not None)
    for other in others:
        assert all(torch.equal(a, b) for a, b in zip(first, other, strict=True))


def test_all_reduce_goes_on_with_the_bits_of_those_who_are_left():
    n = 5

    def body(rank):
        stack = torch.randn(n, 10_000, generator=torch.Generator().manual_seed(1)).cuda()
        for call in range(4):
            if (rank, call) == (1, 2):
                os.kill(os.getpid(), signal.SIGKILL)
            left = [r for r in range(n) if r != 1 or call < 2]
            x = stack[rank].clone()
            byzccl.all_reduce(x, "trimmed_mean(f=1)", timeout=TIMEOUT, survive=True)
            assert torch.equal(x, byzccl.aggregate(stack[left], "trimmed_mean(f=1)")), call

    on_gpus(n, body, lost={1})


def test_a_group_formed_by_a_rendezvous_trains_on_gpus():
    n = 3

    def body(rank):
        store = torch.distributed.TCPStore("127.0.0.1", port, is_master=False)
        rendezvous = byzccl.Rendezvous(store, rank, n, TIMEOUT)
        net = model("cuda")
        if rank == 1:  # This rank's parameters are outvoted.
            with torch.no_grad():
                net[0].weight.zero_()
        assert rendezvous.join(net, None, 0) == 0
        ddp = DistributedDataParallel(net, broadcast_buffers=False)
        byzccl.robustify(ddp, "trimmed_mean(f=1)", timeout=TIMEOUT, survive=True)
        train(ddp, rank)
        return [parameter.detach().cpu() for parameter in net.parameters()]

    with hosted_store() as port:
        first, *others = on_gpus(n, body, init=False)
    for other in others:
        assert all(torch.equal(a, b) for a, b in zip(first, other, strict=True))
