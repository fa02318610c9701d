# SPDX-License-Identifier: MIT
"""Which jobs `on_fault="raise_if_damaged"` stops, and what a restart remembers."""

import copy
import os
import pickle
import re
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from job_kinds import RANKS, Ddp, Fsdp, Pipeline
from single_faults import damage
from torch import nan

import byzccl
from byzccl import DamagedModelError
from byzccl._monitor.sources.checks import Checks
from byzccl.attack import DefectiveKernels
from ranks import listen, on_ranks
from verified import clean_step

pytestmark = pytest.mark.fresh_ranks

POLICY = {"on_fault": "raise_if_damaged"}


def steps_until(error, match, job, most):
    steps = []
    job.optimizer.register_step_post_hook(lambda *_: steps.append(1))
    with pytest.raises(error, match=match) as raised:
        job.train(most)
    assert type(pickle.loads(pickle.dumps(raised.value))) is error
    return len(steps)


@pytest.mark.parametrize(
    ("entry", "every", "policy"),
    [("robustify", 100, "raise"), ("robustify", 0, "raise_if_damaged"), ("verify", 100, "raise")],
)
@on_ranks(3, limit=120)
def test_a_jump_stops_all_ranks_soon_after_the_gradients_have_died(rank, entry, every, policy):
    owner, _ = (job := Fsdp()).monitored(entry, every, on_fault=policy)
    job.train(5)
    if rank == 1:
        damage(job.net[0].weight, is_nan=False)
    job.scale = 0
    steps = steps_until(DamagedModelError, r"parameter-jumped.*rank 1 .* 0\.weight", job, 11)
    assert clean_step(owner) <= 0
    return steps


@on_ranks(3, limit=120)
def test_a_replica_that_can_be_repaired_stops_nothing(rank):
    job, said = Ddp(), listen()
    robust, _ = job.monitored("robustify", 8, **POLICY)
    job.train(8)
    if rank == 1:  # The next check finds it in the state alone.
        damage(job.state()[job.net[0].weight]["exp_avg"], is_nan=True)
    job.train(28)
    assert clean_step(robust) == 32 and "stop the job" not in str(said).lower()
    assert ("[non-finite-model]" in str(said)) == (rank == 0)
    return job.checkpoint()


@on_ranks(3, limit=120)
def test_checks_from_before_a_late_repair_stop_nothing(rank):
    collect, found = Checks._collect, []

    def collect_late(*arguments):  # A large job's merge may take so many steps.
        found.append(collect(*arguments))
        return found[max(0, len(found) - 13)]

    with patch.object(Checks, "_collect", collect_late):
        robust, _ = (job := Ddp()).monitored("robustify", 1, **POLICY)
        job.train(20)
        if rank == 1:
            damage(job.net[0].weight, is_nan=True)
        job.train(40)
    assert clean_step(robust) > 35
    return job.checkpoint()


@pytest.mark.parametrize("repairs", [True, False])
@on_ranks(3, limit=120)
def test_the_program_may_repair_a_replica_until_the_check_after_the_warning(rank, repairs):
    robust, _ = (job := Ddp()).monitored("robustify", 1, enforce=False, **POLICY)
    job.train(6)
    job.net[0].weight.data[0, 0] += rank == 1
    while not robust.metrics()["byzccl/damaged_replicas"]:
        job.train(1)
    if not repairs:
        return steps_until(DamagedModelError, "replica-mismatch", job, 8)
    assert robust.check_replicas(job.optimizer)
    job.train(8)
    assert clean_step(robust) > 8
    return job.checkpoint()


@on_ranks(2, limit=120)
def test_split_replicas_stop_a_strict_job_until_it_loads_a_checkpoint(rank):
    robust, _ = (job := Ddp()).monitored("robustify", 4, on_fault="raise")
    job.train(3)
    saved = [(x, copy.deepcopy(x.state_dict())) for x in (job.net, job.optimizer, robust)]
    job.net[0].weight.data[0, 0] += rank
    steps_until(DamagedModelError, "replicas-split", job, 6)
    for owner, state in saved:
        owner.load_state_dict(state)
    job.train(9)
    assert clean_step(robust) == 8


@on_ranks(1, limit=120)
def test_lost_updates_between_two_checks_are_not_forgotten_until_a_load():
    robust, _ = (job := Ddp()).monitored("robustify", 70, **POLICY)
    state, weight = robust.state_dict(), job.net[0].weight
    with job.optimizer.register_step_pre_hook(lambda *_: weight.grad.__setitem__(0, nan)):
        job.train(55)
    steps_until(DamagedModelError, "updates-lost", job, 20)
    robust.load_state_dict(state)
    job.train(73)
    assert clean_step(robust) == 70


@on_ranks(3, limit=120)
def test_a_scaler_may_skip_its_first_updates_of_many_reductions():
    robust, _ = (job := Ddp()).monitored("robustify", 0, **POLICY)
    said = listen()
    job.scale = torch.inf
    for _ in range(16 * 32):
        job.passes()
    assert robust.report().failed and "[updates-lost]" not in str(said)


def test_an_observer_stops_a_job_whose_scaler_skips_every_update(caplog):
    net, scaler = torch.nn.Linear(4, 4), torch.amp.GradScaler("cpu")
    optimizer, found = torch.optim.SGD(net.parameters()), []

    def train():
        for step in range(53):
            optimizer.zero_grad()
            scaler.scale(net(torch.ones(4)).square().sum()).backward()
            scaler.step(optimizer)
            scaler.update()
            found.append("[non-finite-model]" in caplog.text)
            if step == 2:
                damage(net.weight, is_nan=True)

    with byzccl.verify(**POLICY), pytest.raises(DamagedModelError, match="non-finite-model"):
        train()
    assert found.index(True) == 10


@pytest.mark.parametrize("kind", [Ddp, Fsdp])
@on_ranks(3, limit=120)
def test_steps_without_a_loss_are_healthy(kind):
    job, said = kind(), listen()
    robust, _ = job.monitored("robustify", 40, **POLICY)
    for job.scale, steps in (1, 3), (0, 70), (1, 10):
        job.train(steps)
    assert clean_step(robust) == 80 and robust.metrics()["byzccl/checks"] == 3
    assert robust.metrics()["byzccl/alarms"] == 0, said


@on_ranks(RANKS, limit=120)
def test_damage_in_one_stage_stops_all_stages_together(rank):
    (job := Pipeline()).monitored("robustify", 4, **POLICY)
    job.train(9)
    if rank >= 3:
        job.optimizer.state[job.net[2].bias]["exp_avg_sq"][0] = torch.inf
    code = "non-finite-model" if rank >= 3 else "other-group-failed"
    return steps_until(DamagedModelError, code, job, 20)


@pytest.mark.parametrize("kind", [Ddp, Fsdp])
@on_ranks(3, limit=120)
def test_a_faulty_device_stops_only_a_sharded_job_and_stays_distrusted(rank, kind, tmp_path):
    os.environ["BYZCCL_NODE_NAME"] = f"node-{rank}"
    options = POLICY | {"log": tmp_path / f"disk-{rank}.jsonl"}

    def stops(code):
        return (
            pytest.raises(byzccl.FaultyDeviceError, match=code) if kind is Fsdp else nullcontext()
        )

    with DefectiveKernels(float(rank == 1), kind="scale"):
        robust, close = (job := kind()).monitored("robustify", 4, **options)
        with stops("faulty-shard-owner"):
            job.train(16 if kind is Fsdp else 10)  # A stop needs twelve failed checks.
        assert [each.outcome for each in robust.verdicts()] == ["device"]
        close()
    robust, _ = (job := kind()).monitored("robustify", 4, **options)
    with stops("distrusted-device"):
        job.train(11)
    assert clean_step(robust) == (-1 if kind is Fsdp else 8)
    assert kind is Fsdp or robust.report().weights[1] == 0
    robust.watch.release(1)
    job.train(8)
    assert clean_step(robust) > (0 if kind is Fsdp else 8) and robust.report().weights[1] > 0


def test_an_observer_distrusts_a_listed_host_until_it_is_released(tmp_path):
    (hosts := tmp_path / "hosts").write_text(byzccl._base.machine.node_name())
    optimizer = torch.optim.SGD((net := torch.nn.Linear(4, 4)).parameters())
    with byzccl.verify(2, exclude_file=hosts, log=(log := tmp_path / "run.jsonl")) as verifier:
        for expected in -1, 10:
            for _ in range(6):
                net(torch.ones(4)).sum().backward()
                optimizer.step()
            assert clean_step(verifier) == expected
            torch.save(net.state_dict(), saved := tmp_path / f"{expected}.pt")
            assert byzccl.newest_clean_checkpoint(tmp_path, log, allow_unchecked=True) == saved
            verifier.release(0)
        with pytest.raises(byzccl.InvalidArgument, match="rank 1"):
            verifier.release(1)


def failing_attempt(rank, entry, log, options=None, prepare=None, strikes=True, bias=0, **settings):
    """Returns the code for which the job has stopped, or None."""
    (job := Fsdp()).net[0].bias.data.add_(bias)
    job.optimizer.param_groups[1].update(options or {})
    owner, close = job.monitored(entry, 4, log=log, **POLICY, **settings)
    try:
        if prepare:
            prepare(owner)
        job.train(3)
        if rank == 1 and strikes:
            damage(job.net[0].weight, is_nan=True)
        job.train(6)
    except byzccl.FaultyDeviceError as error:
        return str(error)[1:].partition("]")[0]
    finally:
        close()
        dist.barrier()


@pytest.mark.parametrize("entry", ["robustify", "verify"])
@on_ranks(3, limit=120)
def test_other_options_of_the_optimizer_or_other_weights_end_the_refusal(rank, entry, tmp_path):
    attempt = partial(failing_attempt, rank, entry, tmp_path / "run.jsonl")
    assert [attempt() for _ in range(3)] == ["non-finite-model"] * 2 + ["repeated-failure"]
    for options in {"lr": 0.001}, {"betas": (0.8, 0.9)}, {"eps": torch.tensor(1e-6)}:
        assert attempt(options, strikes=False) is None
    assert attempt() == "repeated-failure"
    assert attempt(bias=0.1, strikes=False) is None


@on_ranks(3, limit=120)
def test_a_release_ends_the_refusal_of_a_log_without_options_for_good(rank, tmp_path):
    attempt = partial(failing_attempt, rank, "robustify", log := tmp_path / "run.jsonl")
    assert attempt() == attempt() == "non-finite-model"
    if rank == 0:
        log.write_text(re.sub(r'"options":"\w+",', "", log.read_text()))
    assert attempt() == "repeated-failure"
    assert attempt(prepare=lambda robust: robust.watch.release(1), strikes=False) is None
    assert attempt(strikes=False) is None


@on_ranks(3, limit=120)
def test_stops_for_a_listed_host_are_no_repeated_failure(rank, tmp_path):
    os.environ["BYZCCL_NODE_NAME"], hosts = f"node-{rank}", tmp_path / "hosts"
    attempt = partial(
        failing_attempt,
        rank,
        "robustify",
        tmp_path / "run.jsonl",
        strikes=False,
        exclude_file=hosts,
    )
    for text, code in *[("node-1", "distrusted-device")] * 3, ("", None):
        if rank == 0:
            hosts.write_text(text)
        assert attempt() == code
