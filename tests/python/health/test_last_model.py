# SPDX-License-Identifier: MIT
"""Damage after the last check: check_model() before a save, and the inspection at the end."""

import gc
import signal
import subprocess
import sys
import weakref
from threading import Timer, get_ident
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from job_kinds import Ddp, Fsdp, Hsdp
from torch import nan

import byzccl
from byzccl import _C, DamagedModelError, newest_clean_checkpoint
from byzccl._base.arguments import to_local
from ranks import listen, on_ranks
from verified import clean_step

pytestmark = pytest.mark.fresh_ranks

POLICY = {"on_fault": "raise_if_damaged"}
ENTRIES = "robustify", "verify"


def spoil(job, value):
    to_local(job.net[2].bias.data)[0] = value


@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.parametrize("kind", [Ddp, Fsdp])
@on_ranks(3, limit=120)
def test_check_model_changes_nothing_in_a_healthy_job(kind, entry):
    outcomes, said = [], listen()
    for is_checked in False, True:
        owner, close = (job := kind()).monitored(entry, 4, **POLICY)
        steps = []
        for _ in range(12):
            job.train()
            assert not is_checked or owner.check_model()
            steps.append(clean_step(owner))
        close()
        outcomes.append((steps[-1], owner.metrics(), job.checkpoint()))
    assert outcomes[0] == outcomes[1] and said == []
    assert steps[4:] == [4] * 4 + [8] * 4  # Each check arrives right after its step.


@pytest.mark.parametrize("value", [nan, 6e36])
@on_ranks(3, limit=120)
def test_the_ruined_model_of_an_earlier_trial_is_no_copy(value):
    said, earlier = listen(), Ddp()
    spoil(earlier, value)
    owner, close = (job := Ddp()).monitored("robustify", 4, **POLICY)
    job.train(7)
    owner.check_model()
    close()
    assert said == [] and clean_step(owner) == 4


@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.parametrize("call", ["check_model", "close"])
@on_ranks(3, limit=120)
def test_all_ranks_stop_for_a_ruined_shard(rank, call, entry, tmp_path, cli):
    for value in nan, 6e36, -6e36, -torch.inf:
        log = tmp_path / f"{value}.jsonl"
        owner, close = (job := Fsdp()).monitored(entry, 4, log=log, **POLICY)
        job.train(7)
        if rank == 1:
            spoil(job, value)
        dist.barrier()
        with pytest.raises(DamagedModelError, match=r"rank 1 .* 2\.bias") as raised:
            close() if call == "close" else owner.check_model()
        close()
        assert raised.value.last_clean_step == 4
    if rank == 0:
        status, text, *_ = cli("report", log, "--fail-on-alarm")
        assert status == 1 and "The job failed" in text


@pytest.mark.parametrize("entry", ENTRIES)
@on_ranks(3, limit=120)
def test_a_job_that_only_warns_goes_on_and_an_older_check_does_not_clear_it(rank, entry):
    job, said = Fsdp(), listen()
    owner, close = job.monitored(entry, 4, on_fault="warn")
    job.train(5)
    if rank == 1:
        to_local(job.state()[job.net[2].bias]["exp_avg_sq"])[0] = torch.inf
    assert owner.check_model() is False
    job.train(2)
    close()
    assert str(said).count("[non-finite-model]") == (rank == 0) and clean_step(owner) <= 4


@pytest.mark.parametrize(("kind", "value"), [(Ddp, nan), (Ddp, 0.5), (Hsdp, 0.5)])
@on_ranks(6, limit=120)
def test_check_model_repairs_a_replica(rank, kind, value):
    robust, close = (job := kind()).monitored("robustify", 4, **POLICY)
    job.train(7)
    sound = job.checkpoint()
    if rank == 0:
        spoil(job, value)
    assert robust.check_model() and job.checkpoint() == sound
    job.train(4)
    close()
    assert clean_step(robust) == 8


@on_ranks(3, limit=120)
def test_check_model_stops_for_a_replica_that_nothing_repairs(rank):
    verifier, close = (job := Ddp()).monitored("verify", 4, **POLICY)
    job.train(7)
    if rank == 0:
        spoil(job, 0.5)
    with pytest.raises(DamagedModelError, match="replica-mismatch"):
        verifier.check_model()
    close()


@on_ranks(3, limit=120)
def test_check_model_names_a_rank_that_does_not_call_it(rank):
    robust, _ = (job := Ddp()).monitored("robustify", 4)
    job.train(2)
    with pytest.raises(byzccl.InvalidArgument, match="timeout"):
        robust.check_model(timeout="long")
    if rank == 0:
        with pytest.raises(byzccl.Error, match=r"ranks 1, 2 did not join"):
            robust.check_model(timeout=0.1)
    dist.barrier()


@on_ranks(3, limit=120)
def test_a_signal_handler_may_end_the_wait_for_other_ranks(rank):
    def handle(*_):
        raise TimeoutError("from the handler")

    robust, _ = (job := Ddp()).monitored("robustify", 4)
    job.train(2)
    if rank == 1:
        before = signal.signal(signal.SIGUSR1, handle)
        Timer(0.5, signal.pthread_kill, [get_ident(), signal.SIGUSR1]).start()
        with pytest.raises(TimeoutError, match="from the handler"):
            robust.check_model()
        signal.signal(signal.SIGUSR1, before)
    dist.barrier()


@pytest.mark.parametrize("entry", ENTRIES)
@on_ranks(3, limit=120)
def test_a_rank_that_closes_alone_reports_its_damage(rank, entry, tmp_path, cli):
    _, close = (job := Fsdp()).monitored(entry, 4, log=tmp_path / "run.jsonl", **POLICY)
    job.train(7)
    for turn in range(3):
        if rank == turn == 1:
            spoil(job, -6e36)
            with pytest.raises(DamagedModelError, match="parameter-jumped"):
                close()
        elif rank == turn:
            (tmp_path / "7.pt").touch()
            close()
        dist.barrier()
    if rank == 0:
        assert cli("report", tmp_path / "run.jsonl", "--fail-on-alarm")[0] == 1
        log = tmp_path / "run.jsonl"
        assert newest_clean_checkpoint(tmp_path, log, allow_unchecked=True) is None


@on_ranks(3, limit=120)
def test_what_a_program_does_after_its_training_stops_nothing(rank):
    job, said = Ddp(), listen()
    _, close = job.monitored("robustify", 4, **POLICY)
    job.train(7)
    job.net[0].weight.data.add_(rank)
    job.net[2].bias.data[:2] = -torch.inf
    job.net.bfloat16()
    close()
    assert said == []


def train(net, steps):
    optimizer = torch.optim.SGD(net.parameters())
    for _ in range(steps):
        net(torch.ones(4)).sum().backward()
        optimizer.step()


@pytest.mark.parametrize("has_cycle", [False, True])
def test_a_model_is_read_as_it_is_freed_and_is_not_kept(has_cycle):
    verifier, net = byzccl.verify(4, **POLICY), torch.nn.Linear(4, 4)
    net.itself = [net] if has_cycle else []
    train(net, 3)
    net.weight.data[0, 0] = nan
    storage = weakref.ref(net.weight.untyped_storage())
    del net
    gc.collect()
    assert storage() is None
    with pytest.raises(DamagedModelError, match=r"non-finite-model.* weight"):
        verifier.close()


@pytest.mark.parametrize("is_freed", [False, True])
def test_a_last_search_that_fails_gives_a_warning(is_freed, caplog):
    verifier, net = byzccl.verify(4, **POLICY), torch.nn.Linear(4, 4)
    train(net, 3)
    with patch.object(_C, "SavedModel", side_effect=MemoryError("no room")):
        if is_freed:
            del net
            gc.collect()
        else:
            verifier.close()
    verifier.close()
    assert caplog.text.count("[model-not-searched]") == 1 and "no room" in caplog.text


def test_close_does_not_replace_the_programs_exception():
    def fail():
        train(net := torch.nn.Linear(4, 4), 3)
        net.weight.data[0, 0] = nan
        raise KeyError("own")

    with pytest.raises(KeyError), byzccl.verify(4, **POLICY):
        fail()


PROGRAM = """
import atexit, multiprocessing, sys
atexit.register(print, "handlers have run")
import torch, byzccl
from torch.nn.parallel import DistributedDataParallel
entry, place, value, on_fault, log = sys.argv[1:]

def train():
    torch.distributed.init_process_group("gloo", f"file://{log}.store", rank=0, world_size=1)
    model = DistributedDataParallel(torch.nn.Linear(4, 4))
    if entry == "verify":
        byzccl.verify(log=log, on_fault=on_fault)
    elif entry == "robustify":
        byzccl.robustify(model, "mean", log=log, on_fault=on_fault)
    optimizer = torch.optim.SGD(model.parameters())
    for _ in range(4):
        model(torch.ones(4)).sum().backward()
        optimizer.step()
    model.module.bias.data[0] = float(value)
    return model if place == "global" else None

if place == "child":
    (child := multiprocessing.get_context("fork").Process(target=train)).start()
    child.join()
    sys.exit(child.exitcode)
model = train()
"""


@pytest.mark.parametrize(
    ("entry", "place", "value", "on_fault", "status"),
    [
        ("robustify", "global", "6e36", "raise_if_damaged", 86),
        ("robustify", "local", "6e36", "raise", 86),
        ("robustify", "local", "nan", "warn", 0),
        ("verify", "child", "nan", "raise", 86),
        ("verify", "global", "1", "raise", 0),
        ("run", "local", "6e36", "raise_if_damaged", 86),
    ],
)
def test_a_program_that_just_ends_shows_its_damage(
    entry, place, value, on_fault, status, log, tmp_path, cli
):
    (script := tmp_path / "train.py").write_text(PROGRAM)
    launcher = ["-m", "byzccl", "run", "--on-fault", on_fault, "--run-log", log]
    command = [*(launcher if entry == "run" else []), script, entry, place, value, on_fault, log]
    ended = subprocess.run([sys.executable, *command], capture_output=True, text=True, timeout=240)
    assert ended.returncode == status and "handlers have run" in ended.stdout, ended.stderr
    assert "Traceback" not in ended.stderr
    assert cli("report", log, "--fail-on-alarm")[0] == (value != "1")
