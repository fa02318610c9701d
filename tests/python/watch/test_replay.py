# SPDX-License-Identifier: MIT
"""Data or hardware: the verdicts of byzccl.Replay under DDP, among real processes."""

# ruff: noqa: NPY002 (the global generator of numpy is part of what is replayed)

import collections
import contextlib
import functools
import math
import random
import socket

import numpy as np
import pytest
import torch
from probed import on_all
from torch import nn
from torch.distributed._composable.replicate import replicate
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import on_ranks
from views import entries_of, follow

N, BAD = 4, 2


class Fault(nn.Module):
    """Passes its input on, and applies `change` to the gradient in the backward pass."""

    change = None

    def forward(self, x):
        if self.change:
            x.register_hook(self.change)
        return x


class Job:
    """One rank of a training whose loss depends on buffers and on all three random generators."""

    def __init__(self, rank, *, ddp=None, robust=None, **options):
        torch.manual_seed(0)
        self.fault = Fault()
        first = nn.utils.spectral_norm(nn.Linear(16, 80))
        layers = first, nn.BatchNorm1d(80), nn.Dropout(0.2), nn.Linear(80, 1), self.fault
        self.ddp = DistributedDataParallel(nn.Sequential(*layers), **ddp or {})
        self.robust = byzccl.ddp.robustify(self.ddp, "guarded_mean(f=1)", **robust or {})
        self.optimizer = torch.optim.AdamW(self.ddp.parameters())
        self.verdicts = []
        self.replay = byzccl.Replay(
            self.robust, lambda batch: self.loss(batch), on_verdict=self.verdicts.append, **options
        )
        self.data, self.scale = torch.Generator().manual_seed(rank), 1.0
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(rank)

    def loss(self, batch):
        weight = 1 + (random.random() + np.random.rand()) / 10
        return weight * (self.ddp(batch["x"]) - batch.pop("y")).square().mean()

    def batch(self):
        rows = torch.randn(64, 17, generator=self.data)
        return {"x": rows[:, 1:], "y": self.scale * rows[:, 1:2]}

    def train(self, steps, passes=1, backward=None):
        for _ in range(steps):
            self.optimizer.zero_grad()
            for left in reversed(range(passes)):
                with self.ddp.no_sync() if left else contextlib.nullcontext():
                    (backward or self.replay.backward)(self.batch())
            self.optimizer.step()
        return self

    def outcomes(self):
        return [(verdict.step, verdict.rank, verdict.outcome) for verdict in self.verdicts]


def once(change):
    changes = [change]
    return lambda gradient: changes.pop()(gradient) if changes else gradient


def test_a_faulty_device_is_confirmed_logged_and_excluded(tmp_path):
    hosts, log = tmp_path / "hosts", tmp_path / "run.jsonl"
    hosts.write_text("other")

    def body(rank):
        job = Job(rank, every=3, exclude_file=hosts)
        byzccl.watch(job.robust, log=log)
        if rank == BAD:
            job.fault.change = lambda gradient: 100 * gradient
        job.train(9)
        verdicts = [record.verdict for record in job.robust.watch.ranks()]
        job.robust.watch.release(BAD)
        assert job.robust.watch.ranks()[BAD].verdict == ""
        return job.outcomes(), verdicts, job.verdicts[0].reason

    outcomes, verdicts, reason = on_all(body)
    assert outcomes == [
        (2, BAD, "device"),
        (2, 0, "healthy"),
        (5, 1, "healthy"),
        (8, BAD, "device"),
    ]
    assert verdicts == ["", "", "device", ""]
    assert reason.endswith("differs from the other ranks', first in 3.bias (by 1e+02)")
    assert hosts.read_text() == f"other\n{socket.gethostname()}\n"
    entries = entries_of(log)
    logged = [(e["step"], e["rank"], e["outcome"]) for e in entries if e["event"] == "verdict"]
    assert logged == outcomes
    assert sum('verdict "device"' in line for line in follow(entries).said) == 2


@pytest.mark.nightly
@pytest.mark.parametrize("passes", [1, 2], ids=["one pass", "accumulated"])
def test_transient_faults_and_data(passes, tmp_path):
    def body(rank):
        job = Job(rank, exclude_file=tmp_path / "hosts")
        for _ in range(3):
            job.fault.change = once(lambda gradient: 100 * gradient) if rank == 0 else None
            job.train(1, passes)
        job.fault.change = once(lambda gradient: math.nan * gradient) if rank == 1 else None
        job.train(1, passes)
        job.scale = 100 if rank == 2 else 1
        job.train(4, passes)
        job.scale = math.nan if rank == 3 else 1
        job.train(1, passes)
        return job.outcomes(), [record.verdict for record in job.robust.suspects()]

    outcomes, verdicts = on_all(body)
    assert outcomes == [(2, 0, "transient"), (3, 1, "transient"), (6, 2, "data"), (8, 3, "data")]
    assert verdicts == ["transient", "transient", "data", "data"]
    assert not (tmp_path / "hosts").exists()


@pytest.mark.nightly
@pytest.mark.parametrize("noise", [0, 1e-5], ids=["deterministic", "nondeterministic"])
def test_scheduled_replays_find_an_error_of_a_thousandth(noise):
    def body(rank):
        job, jitter = Job(rank, every=1), torch.Generator().manual_seed(rank)
        factor = 1.0

        def change(gradient):
            return gradient * factor * (1 + noise * torch.randn(gradient.shape, generator=jitter))

        job.fault.change = change
        job.train(N)
        assert job.outcomes() == [(step, step, "healthy") for step in range(N)]
        assert ("matches that of the other ranks" in job.verdicts[-1].reason) == (noise == 0)
        factor = 1.001 if rank == BAD else 1.0
        job.train(3)
        assert job.robust.suspects() == ()
        return job.outcomes()[N:], job.verdicts[-1].reason

    outcomes, reason = on_all(body)
    # The fault is found when all ranks replay the batch of rank 0.
    assert outcomes == [
        (4, 0, "healthy"),
        (4, BAD, "device"),
        (5, 1, "healthy"),
        (6, BAD, "device"),
    ]
    assert "(by 1e-03)" in reason


@pytest.mark.nightly
@on_ranks(3, limit=90)
def test_one_wrong_low_bit_is_within_rounding_and_a_high_one_is_not(rank):
    def flip(bit, gradient):
        gradient = gradient.clone()
        gradient.view(torch.int32)[0, 0] ^= 1 << bit
        return gradient

    found = []
    for bit in (0, 20):
        job = Job(rank, every=1)
        if rank == 0:
            job.ddp.module[3].weight.register_hook(functools.partial(flip, bit))
        found += job.train(1).outcomes()
    assert found == [(0, 0, "healthy"), (0, 0, "device")]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "options",
    [{}, {"find_unused_parameters": True, "gradient_as_bucket_view": True}, {"static_graph": True}],
    ids=str,
)
@on_ranks(3, limit=90)
def test_replays_do_not_change_the_training(rank, options):
    def state(job):
        tensors = [*job.ddp.state_dict().values(), *(p.grad for p in job.ddp.parameters())]
        draws = torch.rand(1).item(), random.random(), np.random.rand()
        return [tensor.tolist() for tensor in tensors], draws

    def start():
        job = Job(rank, ddp=options, every=1)
        strided = job.batch
        job.batch = lambda: {name: value.contiguous() for name, value in strided().items()}
        return job

    plain = start()
    wanted = state(plain.train(3, backward=lambda batch: plain.loss(batch).backward()))
    job = start().train(3)
    assert state(job) == wanted
    assert job.outcomes() == [(step, step, "healthy") for step in range(3)]


ENGLISH = "a rank that reads another language is far from the others, but its device is healthy. "
RUSSIAN = "узел, который читает другой язык, далёк от остальных, но исправен. "


@pytest.mark.nightly
@on_ranks(N, limit=90)
def test_a_change_of_language_is_data(rank):
    torch.manual_seed(0)
    block = nn.TransformerEncoderLayer(32, 2, 64, dropout=0.1, batch_first=True)
    model = nn.ModuleList([nn.Embedding(256, 32), block, nn.Linear(32, 256)])
    mask = nn.Transformer.generate_square_subsequent_mask(32)
    model.forward = lambda x: model[2](block(model[0](x), mask, is_causal=True))
    ddp = DistributedDataParallel(model)
    robust, verdicts = byzccl.ddp.robustify(ddp, "guarded_mean(f=1)"), []

    def loss(tokens):
        return nn.functional.cross_entropy(ddp(tokens[:, :-1]).mT, tokens[:, 1:])

    replay = byzccl.Replay(robust, loss, on_verdict=verdicts.append)
    optimizer = torch.optim.AdamW(ddp.parameters(), 1e-2)
    torch.manual_seed(rank)
    for step in range(25):
        text = torch.tensor(list(2 * (RUSSIAN if rank == 1 and step >= 20 else ENGLISH).encode()))
        optimizer.zero_grad()
        replay.backward(text[torch.randint(len(text) // 2, (8, 1)) + torch.arange(33)])
        optimizer.step()
    assert [(v.step, v.rank, v.outcome) for v in verdicts] == [(22, 1, "data")]
    assert robust.suspects()[0].verdict == "data"


@pytest.mark.nightly
@pytest.mark.parametrize(("scale", "compress"), [(1e25, None), (1e7, "fp16")])
def test_a_finite_gradient_that_overflows_in_the_reduction_is_data(scale, compress):
    def body(rank):
        job = Job(rank, robust={"compress": compress})
        job.scale = scale if rank == BAD else 1
        return job.train(1).outcomes(), job.verdicts[0].reason

    reason = "its gradient overflows or is not finite in the replay too"
    assert on_all(body) == ([(0, BAD, "data")], reason)


@pytest.mark.nightly
@on_ranks(6, limit=90)
def test_the_rank_inside_a_voter_is_replayed(rank):
    job = Job(rank, robust={"ranks_per_voter": 2})
    if rank == 3:
        job.fault.change = lambda gradient: 100 * gradient
    assert job.train(3).outcomes() == [(2, 3, "device")]
    assert [r.verdict for r in job.robust.watch.ranks()] == ["", "device", ""]


@pytest.mark.nightly
def test_what_cannot_be_replayed_is_inconclusive_and_blames_no_device():
    def body(rank):
        def reason(job):
            verdicts = job.train(1).verdicts
            assert verdicts[0].rank == 0 and {v.outcome for v in verdicts} == {"inconclusive"}
            return verdicts[0].reason

        def with_loss(change):
            job = Job(rank, every=1)
            loss = job.loss
            job.loss = lambda batch: change(loss(batch))
            return job

        factors, left = iter([1, 2, 4]), [1] if rank == 1 else [1] * 3
        reasons = [
            reason(Job(rank, every=1, max_bytes=1000)),
            reason(with_loss(lambda loss: loss * next(factors))),
            reason(with_loss(lambda loss: loss * (1 + rank / 10))),
            reason(with_loss(lambda loss: loss * left.pop())),
        ]
        job = Job(rank)
        loss, job.scale = job.loss, math.nan if rank == 0 else 1
        job.loss = lambda batch: loss(batch | {"x": batch["x"].mul_(2)})
        reasons.append(reason(job))
        torch.__version__ += "+other" * (rank == 0)
        return [*reasons, reason(Job(rank, every=1))]

    large, moving, *others = on_all(body, 3, fresh=True)
    assert moving.startswith("the forward pass does not repeat its result")
    assert large.startswith("its batch cannot be sent") and large.endswith("max_bytes is 1,000")
    assert others == [
        "no majority of the ranks gets the same result",
        "the pass failed on rank 1: IndexError: pop from empty list",
        "its batch cannot be sent: it was changed in place",
        "no two other ranks have its kind of device",
    ]


@pytest.mark.nightly
@on_ranks(N, limit=90)
def test_a_suspect_is_replayed_again_when_its_device_breaks_later(rank):
    job = Job(rank)
    loss = job.loss
    job.loss = lambda batch: loss(batch | {"x": batch["x"].requires_grad_()})
    job.scale = math.nan if rank == BAD else 1
    job.train(1).scale = 1
    job.train(8).fault.change = (lambda gradient: 100 * gradient) if rank == BAD else None
    assert job.train(2).outcomes() == [(0, BAD, "data"), (9, BAD, "device")]


@pytest.mark.nightly
@on_ranks(N, limit=90)
def test_a_fault_that_the_replay_cannot_repeat_is_not_called_data(rank):
    job = Job(rank, robust={"momentum": 0.9}).train(1)
    job.fault.change = once(lambda gradient: 1e4 * gradient) if rank == BAD else None
    found = job.train(4).outcomes()
    job = Job(rank, ddp={"broadcast_buffers": False}, robust={"enforce": False})  # The NaN stays.
    norm, poison = job.ddp.module[1], once(lambda x: math.nan * x if rank == BAD else x)
    norm.register_forward_pre_hook(lambda _, args: poison(args[0]))
    norm.register_forward_hook(lambda _, args, output: output + norm.running_mean.clone())
    assert found + job.train(1).outcomes() == [(3, BAD, "inconclusive"), (0, BAD, "inconclusive")]


@pytest.mark.nightly
@on_ranks(3, limit=90)
def test_the_loss_gets_a_dict_whether_or_not_the_step_is_recorded(rank):
    job, seen = Job(rank, every=2), set()
    loss, batch = job.loss, job.batch
    job.loss = lambda given: seen.add(type(given)) or loss(given)
    job.batch = lambda: collections.UserDict(batch())
    assert job.train(2).outcomes() == [(1, 0, "healthy")]
    assert seen == {dict}


@on_ranks(3)
def test_mistakes(rank):
    def refused(message):
        return pytest.raises(byzccl.InvalidArgument, match=message)

    job = Job(rank)
    for arguments, message in [
        ({"robust": job.ddp}, "must come from byzccl.ddp.robustify, got"),
        ({"loss": 1}, "loss must be callable"),
        ({"on_verdict": 1}, "on_verdict must be callable"),
        ({"exclude_file": 1}, "exclude_file must be a path"),
        ({"every": -1}, "must not be negative"),
        ({"every": rank}, "the same on all ranks"),
    ]:
        with refused(message):
            byzccl.Replay(**{"robust": job.robust, "loss": job.loss} | arguments)
    with refused("plain tuples, got .*Pair"):
        job.replay.backward(collections.namedtuple("Pair", "x y")(1, 2))
    with refused("must not require grad"):
        job.replay.backward(torch.ones(1, requires_grad=True))
    torch.distributed.algorithms.Join([job.ddp])
    with refused("cannot run in a Join"):
        job.train(1)
    job.ddp.module.append(nn.SyncBatchNorm(1))
    with refused("SyncBatchNorm"):
        byzccl.Replay(job.robust, job.loss)
    replicated = replicate(nn.Linear(1, 1))
    robust = byzccl.robustify(replicated, "mean")
    with refused(r"under replicate\(\)"):
        byzccl.Replay(robust, job.loss)
    with refused("survive=True"):
        Job(rank, ddp={"broadcast_buffers": False}, robust={"survive": True})
    torch.distributed.barrier()
