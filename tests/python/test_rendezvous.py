# SPDX-License-Identifier: MIT
"""Processes that are lost, started anew, and train on with the others."""

import os
import signal
import time
from datetime import timedelta
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import await_loss, hosted_store, run

TIMEOUT = timedelta(seconds=20)
STEPS = 10  # in the last group


class End(NamedTuple):
    parameters: torch.Tensor
    state: torch.Tensor
    steps: list[int]
    """Where each group began."""
    groups: list[tuple[int, ...]]


def nothing(step: int) -> None:
    pass


def store_at(port: int) -> dist.Store:
    return dist.TCPStore("127.0.0.1", port, is_master=False)


def train(
    port, rank, size, groups=1, seed=0, *, before_backward=nothing, least=1, timeout=TIMEOUT
) -> End:
    """Until STEPS after so many groups have been formed."""
    torch.manual_seed(seed)
    model = torch.nn.Sequential(torch.nn.Linear(20, 30), torch.nn.Tanh(), torch.nn.Linear(30, 2))
    optimizer = torch.optim.Adam(model.parameters())
    rendezvous = byzccl.Rendezvous(store_at(port), rank, size, TIMEOUT, least=least)
    step, began, formed = 0, [], []

    def is_over() -> bool:
        return len(began) >= groups and step >= began[-1] + STEPS

    while not is_over():
        step = rendezvous.join(model, optimizer, step)
        began.append(step)
        formed.append(rendezvous.ranks)
        try:
            ddp = DistributedDataParallel(model)
            byzccl.robustify(ddp, "mda(f=1)", timeout=timeout, survive=True)
            while not rendezvous.waiting and not is_over():
                data = torch.Generator().manual_seed(1000 * step + rank)
                optimizer.zero_grad()
                loss = ddp(torch.randn(8, 20, generator=data)).square().mean()
                before_backward(step)
                loss.backward()
                optimizer.step()
                step += 1
        except RuntimeError as error:
            print(f"process {rank} meets the others again: {error}")
    return End(
        torch.cat([p.detach().flatten() for p in model.parameters()]),
        torch.cat([optimizer.state[p]["exp_avg"].flatten() for p in model.parameters()]),
        began,
        formed,
    )


def kill_at(at: int):
    def before_backward(step: int) -> None:
        if step == at:
            os.kill(os.getpid(), signal.SIGKILL)

    return before_backward


def check_alike(ends: list[End]) -> None:
    for end in ends:
        assert torch.equal(end.parameters, ends[0].parameters)
        assert torch.equal(end.state, ends[0].state)
        assert (end.steps[-1], end.groups[-1]) == (ends[0].steps[-1], ends[0].groups[-1])


def test_of_two_that_were_killed_one_comes_back():
    size = 7
    with hosted_store() as port:

        def body(process):
            if process < size:
                dies = kill_at(3 + process) if process in (0, 3) else nothing
                return train(port, process, size, 2, before_backward=dies)
            await_loss(0)
            await_loss(3)
            return train(port, 0, size, seed=7)  # it begins with another model

        ends = run(size + 1, body, lost={0, 3}, init=False, limit=60)
    ends = [ends[process] for process in (1, 2, 4, 5, 6, 7)]
    check_alike(ends)
    assert ends[0].groups == [(0, 1, 2, 3, 4, 5, 6), (0, 1, 2, 4, 5, 6)]
    assert ends[0].steps[0] == 0
    assert ends[-1].steps == [ends[0].steps[1]]
    assert ends[-1].steps[0] > 6


@pytest.mark.parametrize("algorithm", ["sharded", "sketched"])
def test_a_process_comes_back_to_ranks_that_reduce_without_ddp(algorithm):
    size = 5

    def descend(rank, before_step=nothing, seed=0, groups=2):
        torch.manual_seed(seed)
        model = torch.nn.Linear(20, 1, bias=False).requires_grad_(False)
        rendezvous = byzccl.Rendezvous(store_at(port), rank, size, TIMEOUT)
        step = 0
        for later in reversed(range(groups)):
            step = began = rendezvous.join(model, step=step)
            while not rendezvous.waiting and (later or step < began + STEPS):
                before_step(step)
                gradient = model.weight - rank
                byzccl.all_reduce(gradient, "mda(f=1)", algorithm=algorithm, survive=True)
                model.weight -= 0.01 * gradient
                step += 1
        return model.weight.tolist(), began, rendezvous.ranks

    def body(process):
        if process < size:
            return descend(process, kill_at(3) if process == 2 else nothing)
        await_loss(2)
        return descend(2, seed=7, groups=1)

    with hosted_store() as port:
        ends = [end for end in run(size + 1, body, lost={2}, init=False, limit=60) if end]
    assert ends == [ends[0]] * size
    assert ends[0][1] > 3
    assert ends[0][2] == (0, 1, 2, 3, 4)


def test_a_process_that_was_only_late_comes_back():
    size = 4

    def sleep(step: int) -> None:
        if step == 3:
            time.sleep(3)

    with hosted_store() as port:

        def body(rank):
            late = sleep if rank == 1 else nothing
            return train(port, rank, size, 2, before_backward=late, timeout=1)

        check_alike(run(size, body, init=False, limit=60))


def test_a_loss_while_ddp_itself_needs_all_ranks():
    """The others form a new group without the one that is lost."""
    size = 5
    with hosted_store() as port:

        def body(rank):
            dies = kill_at(0) if rank == 3 else nothing
            return train(port, rank, size, 2, before_backward=dies)

        ends = run(size, body, lost={3}, init=False, limit=60)
    ends = [ends[rank] for rank in (0, 1, 2, 4)]
    check_alike(ends)
    assert ends[0].groups == [(0, 1, 2, 3, 4), (0, 1, 2, 4)]


def test_where_too_few_are_left_they_wait_for_the_lost_one():
    size = 4
    with hosted_store() as port:

        def body(process):
            if process < size:
                dies = kill_at(0) if process == 3 else nothing
                return train(port, process, size, 2, before_backward=dies, least=size)
            time.sleep(3)  # for longer than others would wait
            return train(port, 3, size, least=size)

        ends = run(size + 1, body, lost={3}, init=False, limit=60)
    check_alike([ends[process] for process in (0, 1, 2, 4)])
    assert ends[0].groups == [(0, 1, 2, 3)] * 2


def test_nothing_is_formed_of_half_of_the_ranks():
    with hosted_store() as port:

        def body(rank):
            rendezvous = byzccl.Rendezvous(store_at(port), rank, 4, timedelta(seconds=1))
            # The other one may have given up a while before.
            with pytest.raises(byzccl.TransportError, match=r"it heard nothing: ([01], )?2, 3"):
                rendezvous.join(torch.nn.Linear(2, 2))

        run(2, body, init=False)


def test_replicas_without_a_majority_are_refused():
    with hosted_store() as port:

        def body(rank):
            torch.manual_seed(rank)
            rendezvous = byzccl.Rendezvous(store_at(port), rank, 3, TIMEOUT)
            with pytest.raises(byzccl.DriftError, match="replicas differ in weight"):
                rendezvous.join(torch.nn.Linear(2, 2))

        run(3, body, init=False)


def test_an_error_of_its_own_comes_out_of_join_as_it_is():
    class Full(torch.nn.Linear):
        def named_parameters(self, *arguments, **options):
            raise torch.OutOfMemoryError("no room")

    def body(rank):
        with pytest.raises(torch.OutOfMemoryError, match="no room"):
            byzccl.Rendezvous(dist.HashStore(), rank, 1, TIMEOUT).join(Full(2, 2))

    run(1, body, init=False)


@pytest.mark.parametrize(
    ("arguments", "options", "why"),
    [
        ((None, 0, 3), {}, "store must be one of torch.distributed, got None"),
        ((dist.HashStore(), 3, 3), {}, "rank must be in 0 .. size-1, got 3 of 3"),
        ((dist.HashStore(), 0, 3, 0), {}, "timeout must be at least 1 ms"),
        ((dist.HashStore(), 0, 3), {"least": 4}, "least must be at most size, got 4 of 3"),
    ],
    ids=["store", "rank", "timeout", "least"],
)
def test_mistakes(arguments, options, why):
    with pytest.raises(byzccl.InvalidArgument, match=why):
        byzccl.Rendezvous(*arguments, **options)
