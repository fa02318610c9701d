# SPDX-License-Identifier: MIT
"""check_model(), close() and a save take in the last steps, and a signal handler may interrupt."""

import json
import signal
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest
import torch.distributed as dist
from job_kinds import Accumulation, Ddp, Fsdp

import byzccl
from byzccl import _C, newest_clean_checkpoint
from byzccl.attack import DefectiveCollectives, DefectiveKernels
from ranks import listen, on_ranks

pytestmark = pytest.mark.fresh_ranks

ENTRIES = "robustify", "verify"


def logged(log, event, *fields):
    dist.barrier()
    entries = map(json.loads, log.read_text().splitlines())
    return [tuple(each[name] for name in fields) for each in entries if each["event"] == event]


@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.parametrize(("call", "waiting"), [("check_model", 64), ("close", 64), ("close", 1)])
@on_ranks(3, limit=120)
def test_a_wrong_collective_in_the_last_step_stops_the_job(rank, call, waiting, entry, tmp_path):
    log = tmp_path / "run.jsonl"
    with (
        patch.object(_C, "MOST_WAITING_RANKS", waiting),
        DefectiveCollectives(0, ["all_gather"], kind="scale") as link,
    ):
        owner, close = (job := Fsdp()).monitored(entry, 4, log=log, on_fault="raise_if_damaged")
        job.train(4)
        link.rate = int(rank == 1)
        job.train()
        link.rate = 0
        with pytest.raises(byzccl.CollectiveError):
            close() if call == "close" else owner.check_model()
        close()
    assert logged(log, "collective", "step", "failed") == [(4, True)]
    assert owner.metrics()["byzccl/wrong_collectives"] == 1
    assert set(logged(log, "judged", "step", "sound")) == {(5, False)}


@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.parametrize(("kind", "waiting"), [(Ddp, 64), (Fsdp, 1), (Accumulation, 64)])
@on_ranks(3, limit=120)
def test_check_model_within_a_step_loses_no_check(kind, waiting, entry, tmp_path):
    log, said = tmp_path / "run.jsonl", listen()
    with patch.object(_C, "MOST_WAITING_RANKS", waiting):
        owner, close = (job := kind()).monitored(entry, 4, log=log)
    job.train()  # verify() finds the model through its optimizer.
    for _ in range(8):
        job.optimizer.zero_grad()
        job.passes()
        assert owner.check_model()
        job.update()
        assert owner.check_model()
    close()
    end = 18 if kind is Accumulation and entry == "robustify" else 9
    assert logged(log, "check", "step", "passed") == [(k, True) for k in range(0, end, 4)]
    assert logged(log, "judged", "step", "sound")[-2:] == [(end, True), (end, False)]
    assert said == []


@pytest.mark.parametrize("on_fault", ["function", "raise"])
@on_ranks(3, limit=120)
def test_a_device_that_the_last_step_confirms_reaches_on_fault(rank, on_fault):
    verdicts, job = [], Ddp()
    policy = verdicts.append if on_fault == "function" else on_fault
    robust, close = job.monitored("robustify", 1, on_fault=policy)
    job.train(2)
    with DefectiveKernels(rank == 1):
        while not robust.verdicts() or robust.verdicts()[0].outcome != "device":
            assert not verdicts
            job.train()
            robust.check_model()
    with pytest.raises(byzccl.FaultyDeviceError) if on_fault == "raise" else nullcontext():
        close()
    assert [each.rank for each in verdicts] == [1] * (on_fault == "function")


@pytest.mark.parametrize("is_last", [False, True])
@on_ranks(3, limit=120)
def test_only_errors_that_no_other_rank_has_read_fail_the_end_of_a_run(rank, is_last, tmp_path):
    log = tmp_path / "run.jsonl"
    robust, _ = (job := Ddp()).monitored("robustify", 2, log=log)
    job.train(4)
    with DefectiveKernels(rank == 1):
        job.train()
    job.train(0 if is_last else 7)
    if rank == 0:
        (tmp_path / "last.pt").touch()
    robust.watch._end()  # The program just ends.
    assert (
        logged(log, "unshared", "code", "step", "failed")
        == [("unshared-errors", 4, True)] * is_last
    )
    assert logged(log, "judged", "step") == []  # After an error, the next steps are verified too.
    assert (newest_clean_checkpoint(tmp_path, log, allow_unchecked=True) is None) == is_last


@pytest.mark.parametrize("steps", [5, 6])
@on_ranks(3, limit=120)
def test_a_program_that_just_ends_is_judged_unless_a_check_is_unread(steps, tmp_path):
    robust, _ = (job := Ddp()).monitored("robustify", 4, log=tmp_path / "run.jsonl")
    job.train(steps)
    robust.watch._end()
    assert logged(tmp_path / "run.jsonl", "judged", "step", "sound") == [(6, False)] * (steps == 6)


@pytest.mark.parametrize("saved", ["net", "optimizer", "byzccl"])
@on_ranks(3, limit=120)
def test_a_rank_that_saves_alone_sees_the_last_wrong_sum(rank, saved, tmp_path):
    log = tmp_path / "run.jsonl"
    with DefectiveCollectives(0, ["byzccl"], kind="tail") as link:
        robust, close = (job := Ddp()).monitored("robustify", 100, log=log)
        job.train(3)
        link.rate = int(rank == 1)
        job.train()
        link.rate = 0
        if rank == 0:
            with pytest.raises(byzccl.CollectiveError):
                getattr(job, saved, robust).state_dict()
            assert '"failed":true' in log.read_text()
            with robust.allow_damage():
                assert robust.state_dict()["wrong_collective_step"] == 3
        with pytest.raises(byzccl.CollectiveError):
            job.train()
        close()


@pytest.mark.parametrize("entry", ENTRIES)
@on_ranks(1, limit=120)
def test_a_signal_handler_may_interrupt_any_function(entry, tmp_path):
    log, package = tmp_path / "run.jsonl", str(Path(byzccl.__file__).parent)
    owner, close = (job := Ddp()).monitored(entry, 2, log=log)
    job.train(3)
    is_last = False

    def handle(_, frame):
        is_in_merge = frame.f_back.f_code.co_name == "merge"
        if is_in_merge or not is_last:  # Otherwise the handler would be the one that merges.
            owner.verified(), owner.metrics(), owner.verdicts()
        if is_in_merge and is_last:
            close()
            assert '"end"' not in log.read_text()

    def interrupt(frame, event, _):
        if event == "call" and frame.f_code.co_filename.startswith(package):
            signal.raise_signal(signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, handle)
    sys.setprofile(interrupt)
    try:
        job.train(3)
        is_last = True
        job.train(3)
    finally:
        sys.setprofile(None)
        signal.signal(signal.SIGUSR1, before)
    steps = logged(log, "step", "step")
    assert steps == [(k,) for k in range(len(steps))]
    assert logged(log, "check", "step", "passed") == [(k, True) for k in (0, 2, 4, 6)]
    assert logged(log, "end", "outcome") == [("finished",)]
