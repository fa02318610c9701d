# SPDX-License-Identifier: MIT
"""More suspects than the rule tolerates cause a warning or an error. Healthy runs continue."""

import gc
import os
import pickle
import re
import sys

import pytest
import torch
from monitors import Watched

import byzccl
import replicas
import shards
from byzccl import _C
from byzccl._base.machine import Machine
from byzccl._monitor.watch.rank_watch import Watch
from byzccl.attack import inject
from ranks import on_ranks, run
from views import entries_of, follow

N = 4
RULE = "guarded_mean(f=1)"


def in_turn(rank, step):
    """Rank 1 is bad in ten steps, and then rank 3."""
    return -1000.0 if (rank, step // 10) in ((1, 0), (3, 1)) else 1.0


class Steps(Watched):
    def __init__(self, n=N, **settings):
        super().__init__([Machine("node", "")] * n, **settings)

    def train(self, steps):
        for step in range(len(self.kept), len(self.kept) + steps):
            stack = torch.randn(N, 50, generator=torch.Generator().manual_seed(step))
            stack *= torch.tensor([[in_turn(rank, step)] for rank in range(N)])
            self.take(byzccl.explain(stack, RULE))


def until_it_raises(take_step, factor, rank, steps):
    """Returns the step whose forward pass raises, and the error's content."""
    for step in range(steps):
        factor[0] = in_turn(rank, step)
        try:
            take_step(step)
        except byzccl.SuspectError as error:
            return step, error.suspects, str(error)
    return None


def scaled(model, **options):
    """Robustifies the model. Returns its Robust, and a list with the factor of its gradients."""
    factor = [1.0]
    with inject(tamper=lambda gradient: gradient.mul_(factor[0])):
        return byzccl.robustify(model, RULE, **options), factor


@pytest.mark.parametrize("late", [False, True], ids=["at once", "read late"])
def test_every_rank_stops_in_the_same_step_and_may_go_on(late):
    """`late` reads reports with a delay, as on CUDA."""

    def body(rank):
        ddp = replicas.model(bucket_cap_mb=1)
        robust, factor = scaled(ddp)
        byzccl.watch(robust, on_exceed="raise")
        robust._hook.read_reports_late(late)

        def take_step(step):
            ddp.zero_grad()
            replicas.once(ddp, rank, step)
            if rank == 2:
                robust.report()  # one rank that reads more than others must not stop sooner

        found = until_it_raises(take_step, factor, rank, 70)
        with pytest.raises(byzccl.SuspectError):
            take_step(0)
        byzccl.watch(robust, on_exceed="warn")
        assert until_it_raises(take_step, factor, rank, 1 if late else 21) is None
        assert late or [suspect.rank for suspect in robust.suspects()] == [1, 3]
        return found

    ((step, suspects, said),) = set(run(N, body, limit=90))
    assert (step, suspects) == (21 if late else 20, (1, 3))
    why = r"\(\S+\) was an outlier in 10 steps in a row, and in step {} [\d,]+ times farther out"
    assert said.startswith(
        f"[too-many-suspects] step 19: 2 ranks are suspects, and {RULE} tolerates 1: "
    )
    assert re.search(f"rank 1 {why.format(9)}.*; rank 3 {why.format(19)}", said)
    assert 'byzccl.watch(robust, policy="warn", on_exceed="warn")' in said


@on_ranks(N, limit=90)
def test_too_many_suspects_under_fsdp(rank):
    model = shards.sharded()
    robust, factor = scaled(model)
    byzccl.watch(robust, on_exceed="raise")
    found = until_it_raises(lambda _: shards.train(model, rank, 1), factor, rank, 22)
    assert found[:2] == (20, (1, 3))
    return found


@pytest.mark.parametrize("fsdp", [False, True], ids=["DDP", "FSDP"])
def test_robustify_alone_warns_once_and_trains_on(fsdp, caplog):
    def body(rank):
        model = shards.sharded() if fsdp else replicas.model(bucket_cap_mb=1)
        robust, factor = scaled(model)
        train = shards.train if fsdp else replicas.train
        assert until_it_raises(lambda _: train(model, rank, 1), factor, rank, 24) is None
        assert [suspect.rank for suspect in robust.suspects()] == [1, 3]
        return [line for line in caplog.messages if "The training continues" in line]

    (said,), *others = run(N, body, limit=90)
    assert said.startswith(
        f"[too-many-suspects] step 19: 2 ranks are suspects, and {RULE} tolerates 1: rank 1 "
    )
    assert others == [[]] * (N - 1)


@on_ranks(N, lost={1}, limit=90)
def test_a_suspect_that_is_lost_counts_no_more(rank):
    ddp = replicas.model(bucket_cap_mb=1, broadcast_buffers=False)
    robust, factor = scaled(ddp, timeout=20.0, survive=True)
    byzccl.watch(robust, on_exceed="raise")

    def take_step(step):
        if (rank, step) == (1, 12):
            os._exit(0)
        ddp.zero_grad()
        replicas.once(ddp, rank, step)

    found = until_it_raises(take_step, factor, rank, 22)
    assert found is None and robust.lost == (1,)
    assert [suspect.rank for suspect in robust.suspects()] == [1, 3]


def test_the_log_has_the_evidence_once_and_a_release_lets_training_go_on(tmp_path):
    steps = Steps(log=tmp_path / "run.jsonl")
    steps.train(19)
    for _ in range(2):
        with pytest.raises(byzccl.SuspectError) as raised:
            steps.train(1)
    steps.watching.release(1)
    steps.train(1)
    steps.watching.close()
    entries = entries_of(tmp_path / "run.jsonl")
    (entry,) = [entry for entry in entries if entry["event"] == "exceeded"]
    assert (entry["step"], entry["ranks"], len(entry["evidence"])) == (19, [1, 3], 2)
    assert all(why in str(raised.value) for why in entry["evidence"])
    alarm = follow(entries).alarms["too-many-suspects", None]
    assert alarm.job_ranks == [1, 3]
    assert str(raised.value) == f"[too-many-suspects] step {alarm.step}: {alarm.said}"


@pytest.mark.parametrize("way", ["close", "begin_anew"])
def test_a_watch_that_is_closed_or_begins_anew_raises_no_more(way):
    steps = Steps()
    with pytest.raises(byzccl.SuspectError):
        steps.train(20)
    steps.kept.clear()
    getattr(steps.watching, way)()
    steps.train(1)


def test_a_report_that_was_pickled_without_the_newer_fields_can_be_watched():
    report = byzccl.explain(torch.eye(N) * torch.tensor([1, 1, torch.nan, 1]).view(N, 1), RULE)
    for name in ("enforced", "ranks_per_voter", "norms", "zeros"):
        del vars(report)[name]
    old = pickle.loads(pickle.dumps(report))
    assert (old.enforced, old.ranks_per_voter, old.norms.numel(), old.zeros) == (True, 1, 0, ())
    (steps := Steps()).take(old)
    assert list(map(str, steps.watching.suspects())) == ["rank 2 (node)"]


def test_a_rank_that_is_interrupted_in_the_deciding_step_stops_with_the_others(monkeypatch):
    class Interrupting:
        """The core asks for the ignored rows again after it has observed the step."""

        @property
        def rows(self):
            if steps.watching._suspicion.next_step == 20:
                raise KeyboardInterrupt
            return frozenset()

    steps = Steps()
    steps.train(19)
    with monkeypatch.context() as patch:
        patch.setattr(steps.watching._monitor.host, "gradients", Interrupting())
        with pytest.raises(KeyboardInterrupt):
            steps.train(1)
    with pytest.raises(byzccl.SuspectError, match="step 19"):
        steps.watching.look()


def test_watch_finishes_its_steps_if_the_garbage_collector_could_free_its_owner(tmp_path):
    steps, owners, log = Steps(), [Steps()], tmp_path / "run.jsonl"
    steps.watching.close()
    steps.train(6)

    def drop_owner(record):
        owners.clear()
        gc.collect()
        assert not watch._closed

    owners[0].watching.close()  # This leaves only a reference cycle.
    watch = Watch(owners[0], steps, steps.watching.voters, log=log, on_suspect=drop_owner)
    assert [suspect.rank for suspect in watch.suspects()] == [1]
    gc.collect()
    assert watch._closed and log.read_text().count('"event":"step"') == 6


def test_watch_may_be_closed_by_on_suspect_before_it_has_logged_another_suspect(tmp_path):
    steps = Steps(7, log=tmp_path / "run.jsonl", on_suspect=lambda _: steps.watching.close())
    stack = torch.randn(7, 50, generator=torch.Generator().manual_seed(0))
    stack[:2] = torch.nan
    steps.take(byzccl.explain(stack, "guarded_mean(f=2)"))
    assert steps.suspects() == [0, 1]


def test_healthy_training_with_small_batches_goes_on():
    """Once the linear classifier is accurate, a hard sample makes its rank an outlier."""
    draw = torch.Generator().manual_seed(0)
    labels = torch.randint(10, (5000,), generator=draw)
    samples = torch.randn(10, 20, generator=draw)[labels]
    samples += 0.9 * torch.randn(5000, 20, generator=draw)
    wanted, weights = torch.eye(10)[labels], torch.zeros(20, 10)
    steps, too_many = Steps(), 0
    for _ in range(1000):
        batches = torch.randint(5000, (N, 8), generator=draw)
        x = samples[batches]
        gradients = (x.mT @ ((x @ weights).softmax(-1) - wanted[batches]) / 8).flatten(1)
        report = byzccl.explain(gradients, RULE)
        weights -= 0.3 * (report.weights.float() @ gradients).view(20, 10)
        steps.take(report)
        too_many += len(steps.suspects()) > 1
    assert too_many > 0


def test_a_healthy_step_runs_no_python_for_each_rank(tmp_path):
    def lines_of_step(n):
        source, lines = Steps(n, log=tmp_path / f"{n}.jsonl"), []

        def trace(frame, event, argument):
            lines.extend([event] * frame.f_code.co_filename.startswith(byzccl.__path__[0]))
            return trace

        for step in range(30):
            stack = torch.randn(n, 200, generator=torch.Generator().manual_seed(step))
            stack[1] *= 100 if step == 0 else 1  # It must come to rest again.
            report, before = _C.explain(stack, _C.Rule("krum(f=1)")).read(), sys.gettrace()
            sys.settrace(trace if step > 25 else before)
            source.take(report)
            sys.settrace(before)
        source.watching.close()
        return len(lines)

    few = lines_of_step(8)
    assert few > 0 and lines_of_step(200) < few + 192
