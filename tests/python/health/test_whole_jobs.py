# SPDX-License-Identifier: MIT
"""The clean checkpoint of a real job, and the end of a job."""

import itertools
import os
import select
import time

import pytest
import torch
import torch.distributed as dist
from probed import batch, mlp, train
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl import newest_clean_checkpoint
from ranks import listen, on_ranks, run
from views import entries_of

each_form = pytest.mark.parametrize("form", ["robustify", "verify"])


def started(form, **options):
    """Returns a model, what verifies every fourth of its steps, and the function that ends that."""
    ddp = DistributedDataParallel(mlp())
    if form == "verify":
        return ddp, (verifier := byzccl.verify(4, **options)), verifier.close
    robust = byzccl.robustify(ddp, against="faults", verify_every=4, **options)
    return ddp, robust, lambda: robust.watch.close()


@each_form
@on_ranks(3)
def test_all_ranks_have_one_time_that_precedes_the_clean_update(rank, form, tmp_path):
    ddp, owner, close = started(form, log=(log := tmp_path / "run.jsonl"))
    optimizer = None
    for step in range(1, 12):
        optimizer = train(ddp, 1, optimizer=optimizer)
        if rank == 0:
            (path := tmp_path / f"{step}.pt").touch()
            os.utime(path, (now := time.time(), now))
            time.sleep(0.03)  # The clean time leaves a margin for the coarse clock of files.
        if step == 3:
            assert owner.state_dict()["last_clean_time"] is not None
    close()
    dist.barrier()
    assert newest_clean_checkpoint(tmp_path, log) == tmp_path / "8.pt"
    return owner.state_dict()["last_clean_time"]


@on_ranks(3, limit=90)
def test_a_handler_for_faulty_devices_survives_a_wrong_collective(rank, tmp_path):
    with byzccl.attack.DefectiveCollectives(rate=0) as link:
        ddp, robust, close = started("robustify", on_fault="raise", exclude_file=tmp_path / "hosts")
        optimizer = train(ddp, 6)
        link.rate = float(rank == 1)
        with pytest.raises(byzccl.CollectiveError, match=r"step 4 or .* UTC") as raised:
            train(ddp, 12, optimizer=optimizer)
    for verdict in raised.value.verdicts:
        robust.watch.release(verdict.rank)
    assert robust.verdicts() == () and robust.metrics()["byzccl/left_out"] == 0
    assert robust.state_dict()["wrong_collective_step"] == 6 and not (tmp_path / "hosts").exists()
    close()
    return raised.value.verdicts


@on_ranks(3)
def test_optimizer_steps_continue_from_a_state_that_has_them():
    def state_after(state):
        ddp, robust, _ = started("robustify")
        robust.load_state_dict(state or robust.state_dict())
        optimizer = torch.optim.SGD(ddp.parameters())
        for step in range(8):
            ddp(batch(step)).square().mean().backward()
            if step % 2:
                optimizer.step()
        return robust.state_dict()

    new = state_after(None)
    old = {name: value for name, value in new.items() if "optimizer_step" not in name}
    for state, expected in (new, 6), (old, None):
        after = state_after(state)
        assert (after["last_clean_step"], after["last_clean_optimizer_step"]) == (12, expected)


@on_ranks(3, fresh=True, limit=90)
def test_an_observer_learns_of_a_wrong_sum_that_a_rule_has_kept_between_its_checks(rank):
    with byzccl.attack.DefectiveCollectives(0, "byzccl") as link:
        ddp, verifier, close = started("verify")
        byzccl.robustify(ddp, against="faults", enforce=False)
        optimizer = torch.optim.SGD(ddp.parameters(), 0)  # The replicas stay equal.
        for step in range(15):
            link.rate = float((rank, step) == (1, 6))
            train(ddp, 1, optimizer=optimizer)
        close()
    assert [(x.outcome, x.last_clean_step) for x in verifier.verdicts()] == [("collective", 4)]
    assert verifier.state_dict()["last_clean_step"] == 4


@on_ranks(3)
def test_a_new_watch_continues_the_log_of_robustify(rank, tmp_path):
    with pytest.raises(byzccl.InvalidArgument, match="log must be a path"):
        started("robustify", log=True)
    ddp, robust, close = started("robustify", log=(log := tmp_path / "run.jsonl"))
    byzccl.watch(robust, k=2)
    train(ddp, 2)
    close()
    dist.barrier()
    start, *entries = entries_of(log)
    assert start["k"] == 2 and [each["event"] for each in entries].count("step") == 2


KEPT_GROUPS = []
"""Gloo can deadlock if a DDP model has the last reference to a destroyed group."""


@each_form
@on_ranks(3, fresh=True, init=False, limit=120)
def test_a_job_ends_quietly_in_any_order(rank, form, tmp_path):
    said = listen()
    for job, (steps, order) in enumerate(
        zip(itertools.cycle((5, 6)), itertools.permutations("dmc"))
    ):
        dist.init_process_group("gloo", f"file://{tmp_path}/{job}", rank=rank, world_size=3)
        KEPT_GROUPS.append(dist.group.WORLD)
        ddp, owner, close = started(form)
        train(ddp, steps)
        dist.barrier()
        for call in order:
            {"d": dist.destroy_process_group, "m": owner.metrics, "c": close}[call]()
        assert owner.verdicts() == () and owner.state_dict()["last_clean_step"] in (0, 4)
    assert said == []


def test_a_rank_that_outlives_the_store_ends_quietly(capfd):
    def body(rank):
        KEPT_GROUPS.append(dist.group.WORLD)
        ddp, robust, close = started("robustify")
        train(ddp, 6)  # The results of step 4 are due.
        dist.broadcast(server := torch.tensor(os.getpid()), 0)
        process = os.pidfd_open(int(server))
        dist.barrier()
        dist.destroy_process_group()
        if rank:
            select.select([process], [], [])
        close()
        return robust.metrics()["byzccl/last_clean_step"], robust.metrics()["byzccl/missed_checks"]

    assert run(3, body, tcp=True, limit=90) == [(4, 0), (0, 0), (0, 0)]
    assert "TCPStore" not in capfd.readouterr().err
