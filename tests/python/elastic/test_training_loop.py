# SPDX-License-Identifier: MIT
"""Rendezvous.train: each step counts once, and only communication failures are retried."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.optim import lr_scheduler

import byzccl
from byzccl._collectives import jobs
from byzccl._elastic.training_loop import Loop, Progress, _GroupFailed
from ranks import await_loss, die, on_ranks, run
from views import top

SIZE, STEPS, TIMEOUT = 4, 6, 20


def replica():
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1)
    return model, torch.optim.AdamW(model.parameters(), lr=0.1)


def descend(ddp, optimizer) -> None:
    ddp(torch.ones(3)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def rendezvous_at(port: int, rank: int, size: int = SIZE, least: int = 1) -> byzccl.Rendezvous:
    return byzccl.Rendezvous(dist.TCPStore("127.0.0.1", port), rank, size, TIMEOUT, least=least)


@pytest.mark.quick("backward")
@pytest.mark.parametrize("moment", ["backward", "collective before", "collective after"])
def test_a_failure_neither_loses_a_step_nor_repeats_one(moment, port):
    def body(rank):
        model, optimizer = replica()
        scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
        rendezvous, taken, groups = rendezvous_at(port, rank), [], []

        def reach(place, step):
            if (place, step) == (moment, 3) and len(groups) == 1:
                others = store.add("arrived", 1)
                while rank == 0 and others < SIZE:
                    others = store.add("arrived", 0)
                if rank == 0:
                    die()
            if place != "backward":
                dist.barrier()

        def take_step(ddp, optimizer, step):
            reach("collective before", step)
            reach("backward", step)
            rate = optimizer.param_groups[0]["lr"]
            descend(ddp, optimizer)
            taken.append((step, rate))
            reach("collective after", step)

        def on_join(robust, step):
            groups.append((step, rendezvous.ranks, robust.rule))
            assert jobs.own_rank() == rank  # The momentum is stored under this rank.

        store = dist.TCPStore("127.0.0.1", port)
        rendezvous.train(
            model, optimizer, take_step, STEPS, "median", scheduler=scheduler, on_join=on_join
        )
        assert taken == [(step, 0.1 * 0.5**step) for step in range(STEPS)]
        resumed = 4 if moment == "collective after" else 3
        assert groups == [(0, (0, 1, 2, 3), "median"), (resumed, (1, 2, 3), "median")]
        return model.weight.tolist()

    model, optimizer = replica()
    for step in range(STEPS):
        optimizer.param_groups[0]["lr"] = 0.1 * 0.5**step
        descend(model, optimizer)
    assert run(SIZE, body, lost={0}, init=False, limit=60)[1:] == [model.weight.tolist()] * 3


def test_the_log_shows_an_incomplete_group_and_a_failure_to_form_the_next(port, log, cli):
    def refuse(*_):
        raise byzccl.TransportError("no group was formed")

    def body(rank):
        rendezvous = rendezvous_at(port, rank)

        def take_step(ddp, optimizer, step):
            if (rank, step) == (2, 2):
                die()
            descend(ddp, optimizer)
            if step == 4:
                rendezvous._returned, rendezvous._join = lambda: [2], refuse

        with pytest.raises(byzccl.TransportError, match="no group was formed"):
            rendezvous.train(*replica(), take_step, STEPS, "median", log=log)
        dist.barrier()

    run(SIZE, body, lost={2}, init=False, limit=90)
    found = top(cli, log)
    alarms = {each["code"]: each["job_ranks"] for each in found["alarms"]}
    assert found["state"] == "failed" and alarms == {"group-incomplete": [2], "step-failed": []}


def test_too_few_survivors_wait_for_the_restarted_processes(port):
    def body(process):
        rank = process % 3
        if process >= 3:
            await_loss(rank)
        model, optimizer = replica()
        taken = []

        def take_step(ddp, optimizer, step):
            if process < 2 and step == 3:
                die()
            descend(ddp, optimizer)
            taken.append(step)
            dist.barrier()

        rendezvous_at(port, rank, 3, least=3).train(model, optimizer, take_step, STEPS)
        return taken, int(optimizer.state[model.weight]["step"])

    ends = run(5, body, lost={0, 1}, init=False, limit=90)[2:]
    assert ends == [([0, 1, 2, 3, 4, 5], STEPS), ([3, 4, 5], STEPS), ([3, 4, 5], STEPS)]


def test_a_restarted_process_takes_the_clean_step_of_the_survivors(port):
    def body(process):
        if process == 3:
            await_loss(0)
        groups, clean = [], []

        def take_step(ddp, optimizer, step):
            if process == 0 and step == 5:
                die()
            clean.append(groups[-1].state_dict()["last_clean_step"])
            descend(ddp, optimizer)
            dist.barrier()

        def on_join(robust, step):
            groups.append(robust)

        rendezvous = rendezvous_at(port, process % 3, 3, least=3)
        rendezvous.train(*replica(), take_step, STEPS, on_join=on_join, verify_every=2)
        return clean[-1]

    assert run(4, body, lost={0}, init=False, limit=90)[1:] == [2, 2, 2]


def test_the_partner_of_a_lost_process_waits_until_their_voter_is_whole(port):
    def body(process):
        store, groups = dist.TCPStore("127.0.0.1", port), []
        if process == 6:
            store.wait(["has trained without it"])
        rendezvous = rendezvous_at(port, 3 if process == 6 else process, 6)

        def take_step(ddp, optimizer, step):
            if process == 3 and step == 1:
                die()
            descend(ddp, optimizer)
            if step == 3:
                store.set("has trained without it", "")
                while len(groups) < 3 and not rendezvous._returned():
                    time.sleep(0.1)

        def on_join(robust, step):
            groups.append(rendezvous.ranks)

        rendezvous.train(*replica(), take_step, STEPS, "mean", on_join=on_join, ranks_per_voter=2)
        return groups

    groups, everyone = run(7, body, lost={3}, init=False, limit=120), tuple(range(6))
    assert groups[0] == [everyone, (0, 1, 4, 5), everyone]
    assert groups[2] == [everyone, everyone] and groups[6] == [everyone]


@pytest.mark.slow
def test_whole_voters_do_not_continue_from_an_older_step_than_one_that_waits():
    store = dist.HashStore()

    def process(rank):
        membership = byzccl._C.Membership(store, rank, 6, 1, 1000)
        membership.use_voters(2)
        return membership

    def join(membership, step):
        try:
            return membership.join([], [], step, lambda: None, lambda *_: step)
        except byzccl.TransportError as error:
            return str(error)

    first = [process(rank) for rank in range(6)]
    with ThreadPoolExecutor(6) as pool:
        assert list(pool.map(join, first, [0] * 6)) == [0] * 6
        unaware = byzccl._C.Membership(store, 3, 6, 1, 1000)  # It would split the voter of 4.
        later = [process(0), process(1), first[2], unaware, first[4]]
        ends = list(pool.map(join, later, [0, 0, 100, 0, 200]))
    assert all("found no group to join" in str(end) for end in ends), ends


def alone(take_step, **options) -> None:
    rendezvous = byzccl.Rendezvous(dist.HashStore(), 0, 1, TIMEOUT)
    rendezvous.train(*replica(), take_step, STEPS, "mean", **options)


@pytest.mark.parametrize(
    ("mistake", "error"),
    [
        (lambda: torch.ones(2) @ torch.ones(3), "inconsistent tensor size"),
        (lambda: dist.all_gather([torch.ones(2)], torch.ones(3)), "invalid tensor size"),
    ],
    ids=["shapes", "collective"],
)
@on_ranks(1, init=False)
def test_an_error_of_the_program_leaves_the_loop(mistake, error):
    taken = []

    def take_step(ddp, optimizer, step):
        descend(ddp, optimizer)
        taken.append(step)
        if step == 2:
            mistake()

    with pytest.raises(RuntimeError, match=error):
        alone(take_step)
    assert taken == [0, 1, 2]


@on_ranks(1, init=False)
def test_a_failure_that_returns_in_every_group_ends_the_loop():
    tried = []

    def take_step(ddp, optimizer, step):
        tried.append(step)
        raise byzccl.TransportError("the link is down")

    with pytest.raises(byzccl.TransportError, match="the link is down"):
        alone(take_step, step=2)
    assert tried == [2] * 10


def test_failures_between_which_the_job_trains_do_not_add_up():
    """A process rejoins after each of the others' steps, and dies before it completes one."""
    _, optimizer = replica()
    progress, groups = Progress(optimizer, None), []
    loop = Loop(SimpleNamespace(ranks=(0, 1)), optimizer, progress, None, None, None)

    def train_in_group(steps):
        groups.append(progress.step)
        if len(groups) % 2 == 0:
            raise _GroupFailed(RuntimeError("it has died again"), ())
        progress.complete(progress.step)
        return [2] if progress.step < steps else []

    loop._train_in_group = train_in_group
    loop.run(lambda step, expected: step, 0, 15)
    assert progress.step == 15


@on_ranks(1, init=False)
def test_running_statistics_that_are_not_shared_cause_a_warning(caplog):
    for shared in (True, False):
        model = torch.nn.BatchNorm1d(3)
        optimizer = torch.optim.SGD(model.parameters())
        rendezvous = byzccl.Rendezvous(dist.HashStore(), 0, 1, TIMEOUT)
        rendezvous.train(model, optimizer, print, 0, "mean", robust_buffers=shared)
        assert ("running statistics" in caplog.text) != shared
        dist.destroy_process_group()


@pytest.mark.parametrize(
    "make",
    [
        lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 20),
        lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.5, total_steps=20),
        lambda optimizer: lr_scheduler.SequentialLR(
            optimizer,
            [lr_scheduler.LinearLR(optimizer, 0.1), lr_scheduler.StepLR(optimizer, 2)],
            [4],
        ),
    ],
    ids=["cosine", "one cycle", "sequential"],
)
def test_a_scheduler_follows_the_step_in_both_directions(make):
    _, optimizer = replica()
    scheduler, rates = make(optimizer), []
    for _ in range(12):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    _, optimizer = replica()
    progress = Progress(optimizer, make(optimizer))
    for step in (3, 9, 8, 2, 11):
        optimizer.param_groups[0]["lr"] = 7.0  # as a checkpoint or join() may leave it
        progress.move_to(step)
        assert optimizer.param_groups[0]["lr"] == rates[step]


def test_mistakes():
    with pytest.raises(byzccl.InvalidArgument, match="takes no `survive`"):
        alone(print, survive=True)
    _, optimizer = replica()
    stepped = lr_scheduler.StepLR(optimizer, 2)
    optimizer.step()
    stepped.step()
    for scheduler in (stepped, lr_scheduler.ReduceLROnPlateau(optimizer)):
        with pytest.raises(byzccl.InvalidArgument, match="depends only on the step"):
            alone(print, scheduler=scheduler)


def test_the_watch_gives_the_step_and_the_rank_of_the_job_after_a_rejoin(caplog, port):
    """Process 0 dies in step 3, so the faulty process 3 becomes rank 2 of the group."""

    def body(rank):
        def take_step(ddp, optimizer, step):
            dist.barrier()
            if (rank, step) == (0, 3):
                die()
            (ddp(torch.ones(3)) * (torch.nan if rank == 3 and step >= 4 else 1)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

        rendezvous_at(port, rank).train(*replica(), take_step, 9, against="faults")
        return [line for line in caplog.messages if "rejoining" not in line]

    lost, *said = run(SIZE, body, lost={0}, init=False, limit=60)[1]
    assert lost.startswith("[group-incomplete] step 3: the new group lacks rank 0 ")
    assert re.match(r"\[suspect-rank\] step 4: rank 3 .* not finite", said[0])
    assert re.match(
        r"\[equal-gradients\] step 5: rank 1 .*, rank 2 .* the same gradient 3 times", said[1]
    )
