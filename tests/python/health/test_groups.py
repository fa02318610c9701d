# SPDX-License-Identifier: MIT
"""Verdicts and clean steps belong to the whole job, and idle ranks block nothing."""

import logging

import pytest
import torch
import torch.distributed as dist
from job_kinds import RANKS, Pipeline
from probed import mlp, train
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import DefectiveCollectives, DefectiveKernels
from ranks import listen, on_ranks
from views import entries_of, follow


@on_ranks(RANKS, limit=240)
def test_all_stages_stop_before_the_same_step_and_go_on_after_a_release(rank, tmp_path):
    def faults_in(name):
        view = follow(entries_of(tmp_path / name))
        return [(each.run, each.rank, each.last_clean_step) for each in view.faults]

    job = Pipeline()
    robust, close = job.monitored("robustify", 4, on_fault="raise", log=tmp_path / "run.jsonl")
    job.train(6)
    words = "rank 4 .* optimizer step 4 or earlier.* between the groups"
    with (
        DefectiveKernels(rank == 4, kind="scale"),
        pytest.raises(byzccl.FaultyDeviceError, match=words),
    ):
        job.train(16)
    (verdict,), stopped_at = robust.verdicts(), robust.state_dict()["optimizer_steps"]
    dist.barrier()
    assert faults_in("run.jsonl") == faults_in("run.rank3.jsonl") == [(1, 4, 4)]
    dist.barrier()
    robust.watch.release(verdict.rank)
    job.train(18)
    assert robust.verdicts() == () and robust.metrics()["byzccl/last_clean_step"] > stopped_at
    assert faults_in("run.jsonl") == []
    close()
    return stopped_at, verdict.job_rank


@pytest.mark.parametrize(("entry", "sender"), [("robustify", 1), ("robustify", 4), ("verify", 1)])
@on_ranks(RANKS, fresh=True, limit=240)
def test_a_wrong_send_between_stages_stops_all_with_one_advice(rank, entry, sender):
    job, said = Pipeline(), listen()
    owner, close = job.monitored(entry, 4, on_fault="raise")
    job.train(10)
    assert said == [] and owner.verified().collectives["send"] > 0
    assert "send" not in str(owner.verified().unverified_collectives)
    words = f"from rank {sender} to rank {(sender + 3) % RANKS} .* optimizer step 8 or earlier"
    with (
        DefectiveCollectives(rank == sender, "send", kind="tail"),
        pytest.raises(byzccl.CollectiveError, match=words) as raised,
    ):
        job.train(20)
    assert "some messages" not in str(raised.value)
    assert owner.metrics()["byzccl/last_clean_optimizer_step"] == 8
    dist.barrier()
    close()
    return int(job.optimizer.state[job.net[0].bias]["step"])


@pytest.mark.parametrize("steps", [0, 3], ids=["never", "briefly"])
@on_ranks(RANKS, limit=240)
def test_a_group_that_does_not_train_is_not_awaited(rank, steps):
    job, said = Pipeline(), listen(logging.INFO)
    robust, _ = job.monitored("robustify", 4)
    dist.barrier()
    train(job.model, steps)
    dist.barrier()
    if rank < 3:
        train(job.model, 40 - steps)
        assert robust.metrics()["byzccl/last_clean_step"] == 36
        assert str(said).count("do not cover ranks 3, 4, 5") == (rank == 0)


@on_ranks(3, limit=240)
def test_an_observer_checks_the_others_while_rank_0_does_not_train(rank):
    group, said = dist.new_group([1, 2]), listen()
    with byzccl.verify(5) as verifier:
        if rank:
            train(DistributedDataParallel(mlp(), process_group=group), 24)
            assert verifier.metrics()["byzccl/last_clean_step"] == 20
        train(DistributedDataParallel(mlp()), 13)
    assert ["no check covers rank 0" in each for each in said] == [True] * (rank == 1)
    assert [verifier.state_dict()[key] for key in ("step", "last_clean_step")] == [13, 10]


@on_ranks(2, limit=120)
def test_a_frozen_stage_blocks_no_clean_step(rank):
    net, warnings, said = mlp(rank).requires_grad_(rank == 1), listen(), listen(logging.INFO)
    optimizer = torch.optim.AdamW(net.parameters())
    with byzccl.verify(4) as verifier:
        for _ in range(11):
            loss = net(torch.randn(8, 16)).square().mean()
            if rank:
                loss.backward()
            dist.all_reduce(loss.detach())
            optimizer.step()
    assert verifier.metrics()["byzccl/last_clean_step"] == 8 and warnings == []
    assert ("do not cover any training on rank 0" in str(said)) == (rank == 0)
