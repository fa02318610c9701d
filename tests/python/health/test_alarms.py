# SPDX-License-Identifier: MIT
"""Incidents in real jobs reach the summary of `top`, and the environment can turn the log on."""

import multiprocessing
import os
import signal
import time
from contextlib import closing, suppress

import pytest
import torch
import torch.distributed as dist
from job_kinds import Ddp, Fsdp
from torch.distributed.algorithms import Join

import byzccl
from bad_link import BAD, FAULTS, N, Trainer, net, wrapped
from byzccl._base.arguments import to_local
from byzccl._messages import relay, say
from byzccl.attack import DefectiveCollectives, DefectiveKernels, inject
from ranks import die, listen, on_ranks, run
from shards import batch
from views import entries_of, top


def shown(cli, log):
    """Returns the job's state, and the text of the summary's alarms."""
    found = top(cli, log)
    return found["state"], " ".join(str(each) for each in found["answer"] if each["bad"])


def train(log, incident, wrapper="ddp", steps=6, lost=(), deceit="none", **options):
    """`incident(job, rank)` replaces the backward pass from step 3 on. Errors end the loop."""

    def body(rank):
        os.environ["BYZCCL_NODE_NAME"] = f"node-{rank}"
        with DefectiveCollectives(0, "byzccl", kind="bit") as link:
            with inject(deceit=deceit if rank == BAD else "none"):
                job = Trainer(link, wrapper, "cpu", {"log": log, **options})
            optimizer = torch.optim.SGD(job.model.parameters(), 0.01)
            with suppress(RuntimeError):
                for step in range(steps):
                    if step < 3:
                        job.backward()
                    elif incident(job, rank) == "skip":
                        continue
                    optimizer.step()
                if rank:  # Rank 0 waits for no warning at its end.
                    job.robust.watch.close()
                dist.barrier()
            job.robust.watch.close()

    run(N, body, lost=lost, limit=90)


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_a_healthy_job_has_no_alarm(wrapper, log, cli):
    def in_bfloat16(job, rank):
        with torch.autocast("cpu", torch.bfloat16):
            job.backward()
        assert job.robust.metrics()["byzccl/alarms"] == 0

    train(log, in_bfloat16, wrapper, **FAULTS, verify_every=2)
    assert shown(cli, log) == ("finished", "")


@pytest.mark.parametrize(
    ("gone", "number"), [(BAD, signal.SIGKILL), (0, signal.SIGKILL), (BAD, signal.SIGSTOP)]
)
def test_a_rank_dies_or_hangs(gone, number, log, cli):
    def incident(job, rank):
        dist.barrier()
        if rank == gone:
            os.kill(os.getpid(), number)
        job.backward()

    train(log, incident, lost={gone}, **FAULTS, timeout=10 if number == signal.SIGSTOP else 30)
    state, alarms = shown(cli, log)
    assert state == "failed" and f"A step has failed: rank {gone} (node-{gone})'" in alarms


def test_an_attacker_ends_the_job(log, cli):
    train(log, lambda job, rank: job.backward(), deceit="equivocate", against="attackers")
    state, alarms = shown(cli, log)
    assert state == "failed" and f"node-{BAD}" in alarms


def test_a_link_keeps_altering_messages(log, cli):
    def incident(job, rank):
        job.link.rate = 0.04 * (rank == BAD)
        job.model(job.x).square().mean().backward()

    train(log, incident, steps=20, against="attackers")
    alarms = shown(cli, log)[1]
    assert (
        "[message-resent]" in alarms and f"rank {BAD} (node-{BAD})" in alarms.partition("lines")[0]
    )


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_a_wrong_sum_ends_a_checked_job(wrapper, log, cli):
    train(log, lambda job, _: job.backward(is_damaged=True), wrapper, **FAULTS, integrity="checked")
    state, alarms = shown(cli, log)
    assert state == "failed" and "[step-failed]" in alarms


def test_the_replicas_split(log, cli):
    def incident(job, rank):
        next(job.model.parameters()).data.add_(rank % 2)
        byzccl.check_replicas(job.model)

    train(log, incident, **FAULTS)
    state, alarms = shown(cli, log)
    assert state == "failed" and "DriftError" in alarms


def test_the_loop_bypasses_the_reduction(log, cli):
    def incident(job, rank):
        job.model.zero_grad()
        job.model.module(job.x).sum().backward()

    train(log, incident, **FAULTS)
    assert "[reduction-bypassed]" in shown(cli, log)[1]


def test_every_update_is_skipped(log, cli):
    train(log, lambda job, _: job.backward(factor=torch.nan) or "skip", steps=45, **FAULTS)
    assert "The job is not learning" in shown(cli, log)[1]


def test_verify_forwards_the_warning_and_the_exception_of_another_rank(log, cli):
    def body(rank):
        model = wrapped("ddp")
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with suppress(MemoryError), byzccl.verify(log=log):
            for _ in range(4):
                model(batch(rank, 0)).sum().backward()
                optimizer.step()
            if rank == 1:
                say("repair-failed", error="no memory")
                raise MemoryError("nothing is left")
            dist.barrier()
        if rank == 1:
            dist.barrier()

    run(2, body)
    state, alarms = shown(cli, log)
    assert state == "failed" and "[repair-failed]" in alarms
    assert "MemoryError: nothing is left" in alarms and "reported by rank 1" in alarms


@pytest.mark.parametrize("steps", [0, 3])
@pytest.mark.parametrize("kind", [Ddp, Fsdp])
def test_an_exception_is_logged_although_rank_0_is_killed_while_it_waits(kind, steps, log, cli):
    def body(rank):
        robust = byzccl.robustify((job := kind()).model, **FAULTS, log=log)
        dist.barrier()
        time.sleep(0.05)  # A file's time is coarse, and must show that the run began after this.
        job.train(steps)
        job.model(torch.ones(16))
        dist.barrier()
        if rank == 2:
            with suppress(MemoryError), closing(robust.watch):
                raise MemoryError("nothing is left")
        with suppress(RuntimeError):
            dist.barrier()
        if rank == 0:
            die()

    run(3, body, lost={0})
    state, alarms = shown(cli, log)
    assert state == "failed" and not entries_of(log, "end")
    assert "MemoryError: nothing is left" in alarms and "reported by rank 2" in alarms


@pytest.mark.parametrize("state", ["finished", "failed"])
def test_a_forked_child_writes_its_end(state, log, cli):
    def child():
        byzccl.verify(log=log)
        optimizer = torch.optim.SGD((model := net()).parameters(), 0.01)
        for _ in range(3):
            model(batch(0, 0)).sum().backward()
            optimizer.step()
        assert state == "finished"

    def body(_):
        (process := multiprocessing.get_context("fork").Process(target=child)).start()
        process.join()

    run(1, body, init=False)
    assert shown(cli, log)[0] == state


def test_training_in_the_handler_of_an_exception_is_no_failure(log, cli):
    def body(_):
        optimizer = torch.optim.SGD((model := net()).parameters(), 0.01)
        try:
            torch.load(log.with_name("missing.pt"))
        except FileNotFoundError:
            with byzccl.verify(log=log):
                for _ in range(3):
                    model(batch(0, 0)).sum().backward()
                    optimizer.step()

    run(1, body, init=False)
    assert shown(cli, log)[0] == "finished"


def test_a_new_watch_in_the_handler_of_an_exception_is_no_failure(log):
    def body(_):
        robust = byzccl.robustify((job := Ddp()).model, **FAULTS, log=log)
        try:
            torch.load(log.with_name("missing.pt"))
        except FileNotFoundError:
            byzccl.watch(robust)
        job.train(2)
        robust.watch.close()

    run(3, body)
    assert [each["outcome"] for each in entries_of(log, "end")] == ["finished"]


def test_verify_logs_an_exception_before_the_ranks_know_each_other(log, cli):
    def body(_):
        with byzccl.verify(log=log):
            Ddp().train(3)
        with suppress(MemoryError), byzccl.verify(log=log):
            Ddp().train()
            raise MemoryError("nothing is left")

    run(2, body)
    state, alarms = shown(cli, log)
    assert state == "failed" and "MemoryError: nothing is left" in alarms


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_a_job_that_is_killed_in_its_first_step_has_begun_a_run(wrapper, log):
    def body(rank):
        byzccl.robustify(model := wrapped(wrapper), **FAULTS, log=log)
        model(batch(rank, 0))
        relay("late-rank", "rank 1 is 30 s late", [1])
        with suppress(RuntimeError):
            dist.barrier()
        if rank == 0:
            die()

    run(3, body, lost={0})
    assert len(entries_of(log, "start")) == 1 and not entries_of(log, "end")
    assert ("late-rank", [1]) in [(x["code"], x["job_ranks"]) for x in entries_of(log, "warning")]


@pytest.mark.parametrize("way", ["verify", "close", "new watch"])
def test_errors_in_the_last_step_reach_the_log(way, log, cli):
    def body(rank):
        job = Ddp()
        robust, close = job.monitored("verify" if way == "verify" else "robustify", 1, log=log)
        if way == "new watch":
            close = byzccl.watch(robust)._end  # This finalizer is the first to run at the exit.
        with DefectiveKernels(rank == 0):
            job.train()
        close()

    run(3, body)
    alarms = shown(cli, log)[1]
    assert "of its results wrong" in alarms and "Wrong result: rank 0" in alarms
    assert '"code":"unshared-errors"' in log.read_text()


def test_a_last_update_that_is_not_finite_on_one_rank_reaches_the_log(log):
    def body(rank):
        robust = byzccl.robustify((job := Fsdp()).model, **FAULTS, log=log)
        job.passes()
        to_local(job.net[0].weight.grad)[0, 0] = torch.inf if rank == 2 else 1
        job.update()
        if rank:
            robust.watch.close()
        dist.barrier()
        robust.watch.close()

    run(3, body)
    found = [x["job_ranks"] for x in entries_of(log, "warning") if x["code"] == "non-finite-update"]
    assert found == [[2]]


@pytest.mark.parametrize("sequel", ["training", "evaluation", "new watch"])
def test_a_closed_watch_is_an_alarm_only_if_the_job_trains_on_without_one(sequel, log, cli):
    def body(rank):
        job, said = Ddp(), listen()
        robust, close = job.monitored("robustify", 1, log=log)
        job.train(3)
        close()
        if sequel == "new watch":
            byzccl.watch(robust)
        for _ in range(3):
            job.model(torch.ones(16)) if sequel == "evaluation" else job.train()
        robust.watch.close()
        assert len(said) == (rank == 0 and sequel == "training"), said

    run(3, body)
    alarms = shown(cli, log)[1]
    assert "the watch is closed" in alarms if sequel == "training" else not alarms
    assert all(each["passed"] for each in entries_of(log, "check"))


def test_rank_0_keeps_writing_after_it_has_joined(log, cli):
    def body(rank):
        robust = byzccl.robustify((job := Ddp()).model, **FAULTS, log=log)
        with Join([job.model]):
            job.train(8 if rank else 1)
            assert rank == 0 or log.read_text().count('"event":"step"') >= 6
        robust.watch.close()

    run(N, body)
    assert shown(cli, log) == ("finished", "")


@on_ranks(1, fresh=True)
def test_the_environment_sets_only_what_the_program_has_not(log):
    def chosen(monitor):
        return monitor.settings.log.name, monitor.settings.verify_every, monitor.settings.on_fault

    os.environ.update(BYZCCL_LOG=str(log), BYZCCL_VERIFY_EVERY="7", BYZCCL_ON_FAULT="raise")
    with byzccl.verify() as verifier:
        assert chosen(verifier._monitor) == ("run.jsonl", 7, "raise")
    with byzccl.verify(100, log=log.with_name("own"), on_fault="warn") as verifier:
        assert chosen(verifier._monitor) == ("own", 100, "warn")
    first = byzccl.robustify(wrapped("ddp"), **FAULTS)
    second = byzccl.robustify(wrapped("fsdp"), **FAULTS, verify_every=0, on_fault="warn")
    with closing(first.watch), closing(second.watch):
        assert chosen(first._job.monitor) == ("run.jsonl", 7, "raise")
        assert chosen(second._job.monitor) == ("run.model2.jsonl", 0, "warn")


@pytest.mark.parametrize(
    ("name", "text"),
    [("BYZCCL_VERIFY_EVERY", "often"), ("BYZCCL_VERIFY_EVERY", "0"), ("BYZCCL_ON_FAULT", "stop")],
)
def test_an_invalid_variable_is_refused_by_its_name(name, text, monkeypatch, cli):
    monkeypatch.setenv(name, text)
    monkeypatch.setattr(os, "execve", None)
    with pytest.raises(byzccl.InvalidArgument, match=name):
        byzccl.verify()
    code, _, said = cli("run", __file__)
    assert code == 2 and name in said
