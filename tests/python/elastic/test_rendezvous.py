# SPDX-License-Identifier: MIT
"""Processes that are killed and restarted rejoin the others and continue training."""

import os
import signal
import time
from datetime import timedelta
from functools import partial
from typing import NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._monitor.replicas.replica_parts import parts_of
from byzccl._torch.gloo import is_connection_error
from ranks import await_events, await_loss, die, mark, on_ranks, run

TIMEOUT = timedelta(seconds=20)
STEPS = 4  # steps to take in the last group
PAUSE = 0.1  # seconds after each step of an earlier group, which trains until a process rejoins


class End(NamedTuple):
    parameters: torch.Tensor
    state: torch.Tensor
    steps: list[int]
    """The step at which each group started."""
    groups: list[tuple[int, ...]]


def nothing(step: int) -> None:
    pass


def store_at(port: int) -> dist.Store:
    return dist.TCPStore("127.0.0.1", port, is_master=False)


def train(
    port, rank, size, groups=1, seed=0, *, after_join=nothing, before_backward=nothing, least=1,
    timeout=TIMEOUT, **more,
) -> End:  # fmt: skip
    """Trains until `groups` groups have formed and the last one has taken STEPS steps."""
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
        after_join(step)
        try:
            ddp = DistributedDataParallel(model)
            byzccl.robustify(ddp, "mda(f=1)", timeout=timeout, survive=True, **more)
            while not rendezvous.waiting and not is_over():
                data = torch.Generator().manual_seed(1000 * step + rank)
                optimizer.zero_grad()
                loss = ddp(torch.randn(8, 20, generator=data)).square().mean()
                before_backward(step)
                loss.backward()
                optimizer.step()
                step += 1
                time.sleep(PAUSE * (len(began) < groups))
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
            die()

    return before_backward


def kill_before_ddp(victim: int, rank: int, size: int):
    """DDP's constructor needs all ranks, so survive=True cannot go on without the victim."""

    def after_join(step: int) -> None:
        mark(f"joined{rank}")
        if rank == victim:
            await_events(*(f"joined{other}" for other in range(size)))
            die()

    return after_join


def check_alike(ends: list[End]) -> None:
    for end in ends:
        assert torch.equal(end.parameters, ends[0].parameters)
        assert torch.equal(end.state, ends[0].state)
        assert (end.steps[-1], end.groups[-1]) == (ends[0].steps[-1], ends[0].groups[-1])


def test_one_of_two_killed_processes_comes_back(port):
    size = 7

    def body(process):
        if process < size:
            dies = kill_at(3 + process) if process in (0, 3) else nothing
            return train(port, process, size, 2, before_backward=dies)
        await_loss(0)
        await_loss(3)
        return train(port, 0, size, seed=7)  # It restarts with a different model.

    ends = run(size + 1, body, lost={0, 3}, init=False, limit=60)
    ends = [ends[process] for process in (1, 2, 4, 5, 6, 7)]
    check_alike(ends)
    assert ends[0].groups == [(0, 1, 2, 3, 4, 5, 6), (0, 1, 2, 4, 5, 6)]
    assert ends[0].steps[0] == 0
    assert ends[-1].steps == [ends[0].steps[1]]
    assert ends[-1].steps[0] > 6


@pytest.mark.parametrize("algorithm", ["sharded", "sketched"])
def test_a_process_comes_back_to_ranks_that_reduce_without_ddp(algorithm, port):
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
                time.sleep(PAUSE * later)
        return model.weight.tolist(), began, rendezvous.ranks

    def body(process):
        if process < size:
            return descend(process, kill_at(3) if process == 2 else nothing)
        await_loss(2)
        return descend(2, seed=7, groups=1)

    ends = [end for end in run(size + 1, body, lost={2}, init=False, limit=60) if end]
    assert ends == [ends[0]] * size
    assert ends[0][1] > 3
    assert ends[0][2] == (0, 1, 2, 3, 4)


def test_a_process_that_was_only_late_comes_back(port):
    size = 4

    def sleep(step: int) -> None:
        if step == 3:
            time.sleep(3)

    def body(rank):
        late = sleep if rank == 1 else nothing
        return train(port, rank, size, 2, before_backward=late, timeout=1)

    check_alike(run(size, body, init=False, limit=60))


def test_a_loss_while_ddp_itself_needs_all_ranks(port):
    """The others form a new group without the lost rank."""
    size = 5

    def body(rank):
        return train(port, rank, size, 2, after_join=kill_before_ddp(3, rank, size))

    ends = run(size, body, lost={3}, init=False, limit=60)
    ends = [ends[rank] for rank in (0, 1, 2, 4)]
    check_alike(ends)
    assert ends[0].groups == [(0, 1, 2, 3, 4), (0, 1, 2, 4)]


def test_where_too_few_are_left_they_wait_for_the_lost_one(port):
    size = 4

    def body(process):
        if process < size:
            dies = kill_before_ddp(3, process, size)
            return train(port, process, size, 2, after_join=dies, least=size)
        time.sleep(3)  # longer than the others would wait without `least`
        return train(port, 3, size, least=size)

    ends = run(size + 1, body, lost={3}, init=False, limit=60)
    check_alike([ends[process] for process in (0, 1, 2, 4)])
    assert ends[0].groups == [(0, 1, 2, 3)] * 2


def test_a_loop_with_voters_goes_on_until_the_lost_voter_is_whole(port):
    size = 8

    def before_backward(process: int, step: int) -> None:
        if (process, step) == (3, 3):
            die()
        if step == 3 + round(3 / PAUSE):  # By now, the others have seen that its partner waits.
            mark("has trained without it")

    def body(process):
        if process == size:
            await_events("has trained without it")
            return train(port, 3, size, ranks_per_voter=2)
        hook = partial(before_backward, process)
        return train(port, process, size, 2, before_backward=hook, ranks_per_voter=2)

    ends = run(size + 1, body, lost={3}, init=False, limit=60)
    check_alike(ends[:3] + ends[4:])
    assert ends[0].groups == ends[2].groups == [tuple(range(size))] * 2


def small_replica(steps: int = 0) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    """Returns a replica whose head never gets a gradient, and so has no optimizer state."""
    torch.manual_seed(0)
    model = torch.nn.ModuleDict({"body": torch.nn.Linear(4, 1), "head": torch.nn.Linear(4, 1)})
    optimizer = torch.optim.AdamW(model.parameters())
    advance(model, optimizer, steps)
    return model, optimizer


def advance(model, optimizer, steps: int) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        model["body"](torch.ones(4)).backward()
        optimizer.step()


def values(model, optimizer) -> list:
    return [(part.name, part.tensor.tolist()) for part in parts_of(model, optimizer)]


@pytest.mark.parametrize(
    ("steps", "agreed"),
    [
        ((7, 7, 7), 7),
        ((7,), 7),
        ((6, 7), 7),
        ((2, 7, 7), 7),
        ((6, 6, 7, 7), 7),
        ((6, 6, 6, 7), 6),
    ],
    ids=str,
)
def test_the_state_comes_from_the_survivors_at_the_latest_step(steps, agreed, port):
    """The other processes restart. In the case (7, 7, 7), survivors 1 and 2 rejoin late."""
    size, restarted = 5, range(len(steps), 5)

    def body(process):
        rank = process if process < size else restarted[process - size]
        if process >= size:
            await_loss(rank)
        model, optimizer = small_replica()
        least = size if len(steps) == 4 else 1  # a quorum would not wait for a slow restart
        rendezvous = byzccl.Rendezvous(store_at(port), rank, size, TIMEOUT, least=least)
        step = 0
        if process < size:
            rendezvous.join(model, optimizer)
            mark(f"joined{rank}")
            await_events(*(f"joined{peer}" for peer in range(size)))
            if rank in restarted:
                die()
            step = steps[rank]
            advance(model, optimizer, step)
            if rank > 0 and steps == (7, 7, 7):
                time.sleep(TIMEOUT.total_seconds() / 10 + 1)  # longer than a quorum would wait
        assert rendezvous.join(model, optimizer, step) == agreed
        assert values(model, optimizer) == values(*small_replica(agreed))

    run(size + len(restarted), body, lost=set(restarted), init=False, limit=60)


@on_ranks(5, init=False)
def test_a_job_does_not_start_over_if_two_processes_have_loaded_a_checkpoint(rank, port):
    step = 5 if rank < 2 else 0
    with pytest.raises(byzccl.DriftError, match="process 1 at 5, process 2 at 0"):
        byzccl.Rendezvous(store_at(port), rank, 5, TIMEOUT).join(*small_replica(step), step)


def test_a_process_whose_checkpoint_is_outvoted_says_so(caplog, port):
    def body(rank):
        step = 5 if rank == 0 else 0
        rendezvous = byzccl.Rendezvous(store_at(port), rank, 3, TIMEOUT)
        assert rendezvous.join(*small_replica(step), step) == 0
        return "was at step 5, but most of the job is at step 0" in caplog.text

    assert run(3, body, init=False) == [True, False, False]


def test_a_process_that_dies_while_the_group_connects_comes_back(port):
    size = 3

    def fail_to_connect(*arguments, **options):
        """Fails like init_process_group after a timeout, which uses up the group's name."""
        patch.stop()
        dist.distributed_c10d._world.group_count += 1
        raise RuntimeError("Gloo connectFullMesh failed")

    patch = mock.patch.object(dist, "init_process_group", fail_to_connect)

    def body(process):
        if process == size:
            await_loss(2)
        elif process == 2:
            dist.init_process_group = lambda *_, **__: die()
        else:
            patch.start()
        rendezvous = byzccl.Rendezvous(store_at(port), min(process, 2), size, TIMEOUT, least=size)
        assert rendezvous.join(*small_replica()) == 0
        assert dist.group.WORLD.group_name == "0"

    run(size + 1, body, lost={2}, init=False)


@on_ranks(3, init=False)
def test_a_rank_that_joins_again_releases_those_that_wait_for_it(rank, port):
    replica = small_replica()
    rendezvous = byzccl.Rendezvous(store_at(port), rank, 3, timedelta(minutes=5))
    rendezvous.join(*replica)
    kept = [dist.group.WORLD, dist.new_group([0, 2])]  # as a DDP module keeps its group
    mark(f"joined{rank}")
    await_events("joined0", "joined1", "joined2")
    if rank > 0:
        with pytest.raises(RuntimeError) as caught:
            dist.recv(torch.ones(1), 0, kept[rank - 1])
        assert is_connection_error(caught.value)
    rendezvous.join(*replica)


def test_a_process_comes_back_after_the_store_has_paused(port):
    size, timeout = 5, 8

    def body(process):
        if process == size:
            await_events("resumed")
        store, (model, _) = store_at(port), small_replica()
        host_pid = int(store.get("pid"))
        rendezvous = byzccl.Rendezvous(store, process % size, size, timeout)
        step = rendezvous.join(model)
        while process < size and not rendezvous.waiting:
            if (process, step) == (0, 1):
                die()
            if (process, step) == (1, 4):
                os.kill(host_pid, signal.SIGSTOP)
            if step == 5:
                time.sleep(1.1)  # Every rank then polls for joining processes in this step.
            if (process, step) == (1, 6):
                os.kill(host_pid, signal.SIGCONT)
                mark("resumed")
            byzccl.all_reduce(torch.ones(4), "mda(f=1)", survive=True)
            step += 1
            time.sleep(PAUSE)
        if process < size:
            step = rendezvous.join(model, step=step)
        assert step > 6 and len(rendezvous.ranks) == size

    run(size + 1, body, lost={0}, init=False, limit=60)


@on_ranks(2, init=False)
def test_nothing_is_formed_of_half_of_the_ranks(rank, port):
    rendezvous = byzccl.Rendezvous(store_at(port), rank, 4, timedelta(seconds=1))
    # The other process may already have given up.
    with pytest.raises(byzccl.TransportError, match=r"it heard nothing: ([01], )?2, 3"):
        rendezvous.join(torch.nn.Linear(2, 2))


@on_ranks(3, init=False)
def test_replicas_without_a_majority_are_refused(rank, port):
    torch.manual_seed(rank)
    rendezvous = byzccl.Rendezvous(store_at(port), rank, 3, TIMEOUT)
    with pytest.raises(byzccl.DriftError, match="replicas differ in weight"):
        rendezvous.join(torch.nn.Linear(2, 2))


@on_ranks(1, init=False)
def test_an_error_of_its_own_comes_out_of_join_as_it_is(rank):
    class Full(torch.nn.Linear):
        def named_parameters(self, *arguments, **options):
            raise torch.OutOfMemoryError("no room")

    with pytest.raises(torch.OutOfMemoryError, match="no room"):
        byzccl.Rendezvous(dist.HashStore(), rank, 1, TIMEOUT).join(Full(2, 2))


@pytest.mark.parametrize(
    ("arguments", "options", "why"),
    [
        ((None, 0, 3), {}, "store must be one of torch.distributed, got None"),
        ((dist.HashStore(), 3, 3), {}, "rank must be in 0 .. size-1, got 3 of 3"),
        ((dist.HashStore(), 0, 3, 0), {}, "timeout must be at least 1 ms"),
        ((dist.HashStore(), 0, 3), {"least": 4}, "least must be at most size, got 4 of 3"),
        ((dist.HashStore(), 0, 257), {}, "at most 256 processes, even with ranks_per_voter"),
    ],
    ids=["store", "rank", "timeout", "least", "size"],
)
def test_mistakes(arguments, options, why):
    with pytest.raises(byzccl.InvalidArgument, match=why):
        byzccl.Rendezvous(*arguments, **options)
