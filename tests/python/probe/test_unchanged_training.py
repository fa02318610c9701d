# SPDX-License-Identifier: MIT
"""A probe leaves every bit of a DDP training as it is, and never makes a healthy job hang."""

# ruff: noqa: NPY002 (the global generator of numpy is part of the training's state)

import collections
import contextlib
import dataclasses
import functools
import itertools
import logging
import random

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.nn.functional as collectives
from probed import (
    BAD,
    N,
    batch,
    bits,
    corrupt,
    logged,
    mlp,
    on_all,
    only,
    outcomes,
    seed_all,
    slightly,
    train,
)
from torch import nn
from torch.distributed._composable.replicate import replicate
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import byzccl
from byzccl._collectives import store_meeting
from byzccl._monitor.probe import saved_state
from ranks import on_ranks

STEPS = 4
nightly = functools.partial(pytest.param, marks=pytest.mark.nightly)


@dataclasses.dataclass
class Inputs:
    x: torch.Tensor
    lengths: np.ndarray


@dataclasses.dataclass
class Outputs:
    logits: torch.Tensor


Pair = collections.namedtuple("Pair", "first second")
Tuple = collections.namedtuple("Tuple", "logits")


class Restless(nn.Module):
    """Its forward pass changes every kind of state, and its inputs."""

    def __init__(self):
        super().__init__()
        self.student, self.teacher = mlp(), mlp(1).requires_grad_(False)
        self.first = nn.utils.spectral_norm(nn.Linear(16, 16))
        self.norm = nn.BatchNorm1d(16)
        self.table = nn.Embedding(64, 16, max_norm=1)
        self.register_buffer("queue", torch.zeros(0, 4))
        self.calls, self.losses, self.total = 0, [], torch.zeros(())
        self.generator = torch.Generator().manual_seed(dist.get_rank())

    def forward(self, inputs, *, options):
        self.calls += 1
        x = inputs.x.mul_(options.pop("scale").first) + self.table(torch.tensor(inputs.lengths))
        x = self.norm(self.first(x + torch.rand(16, generator=self.generator)))
        with torch.no_grad():
            self.teacher[0].weight.lerp_(self.student[0].weight, 0.1)
            self.teacher[2].weight.data = 0.9 * self.teacher[2].weight.data
            target = self.teacher(x)
        self.queue = torch.cat([self.queue, target[:1]])
        weight = 1 + (random.random() + np.random.rand()) / self.calls
        out = checkpoint(self.student, x, use_reentrant=options["reentrant"])
        self.losses.append(out.sum().item())
        self.total += self.losses[-1]
        return options["output"](logits=weight * (out - target + self.queue.mean(0)))


def restless_training(every, passes, no_sync, reentrant, scaled, options):
    rank = dist.get_rank()
    net = Restless()
    ddp = DistributedDataParallel(net, **options)
    robust = byzccl.robustify(
        ddp, "clipped_mean(f=1)", probe_every=every, momentum=0.5, verify_every=0
    )
    optimizer = torch.optim.AdamW(net.parameters(), 1e-2)
    scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=scaled)
    seed_all(rank)

    def forward(step):
        size = 16 + 3 * rank
        inputs = Inputs(batch(step, size), np.arange(size) % 16 + 16 * step)
        with torch.autocast("cpu", torch.bfloat16, enabled=scaled):
            given = {"scale": Pair(1.5, "unused"), "reentrant": reentrant}
            # With a static graph, DDP reduces nothing in the first step if it gets a dataclass.
            given["output"] = Tuple if ddp.static_graph else Outputs
            return ddp(inputs, options=given).logits.float().square().mean()

    for step in range(STEPS):
        optimizer.zero_grad(set_to_none=False)
        for left in reversed(range(passes)):
            with ddp.no_sync() if left and no_sync else contextlib.nullcontext():
                scaler.scale(forward(step)).backward()
        if every and step == 2:
            assert outcomes(robust.probe()) == only("healthy")
        scaler.step(optimizer)
        scaler.update()
        with torch.no_grad():
            forward(step)
    state = robust.state_dict()
    assert (state.pop("last_clean_step") is None) == (every == 0)
    assert (state.pop("last_clean_optimizer_step") is None) == (every == 0)
    assert (state.pop("last_clean_time") is None) == (every == 0)
    kept = {k: str(v) for k, v in state.items()}, str(optimizer.state_dict())
    return bits(net), net.calls, net.losses, net.total.item(), scaler.state_dict(), kept


@pytest.mark.parametrize(
    "setting",
    [
        (1, False, False, True, {"broadcast_buffers": False}),
        nightly((2, True, True, False, {"gradient_as_bucket_view": True})),
        nightly((2, False, False, False, {"find_unused_parameters": True})),
        nightly((1, False, True, False, {"static_graph": True})),
    ],
    ids=["autocast", "no_sync", "accumulation", "static graph"],
)
@on_ranks(N, limit=150)
def test_probes_keep_the_bits_of_a_model_that_changes_its_own_state(setting):
    with logged(logging.INFO) as said:
        assert restless_training(1, *setting) == restless_training(0, *setting)
    assert {line.partition(": ")[2] for line in said} == {"a probe finds 4 of 4 ranks healthy."}
    assert len(said) >= STEPS


@pytest.mark.nightly
@on_ranks(N, limit=150)
def test_probes_of_a_generator_and_its_discriminator_keep_the_bits_of_both():
    def training(every):
        generator = DistributedDataParallel(mlp())
        layers = nn.ReLU(inplace=True), nn.BatchNorm1d(4), nn.Linear(4, 1)
        critic = DistributedDataParallel(nn.Sequential(*layers), broadcast_buffers=False)
        robust = byzccl.robustify(generator, probe_every=every)
        byzccl.robustify(critic, probe_every=every)
        optimizers = [torch.optim.SGD(each.parameters(), 0.1) for each in (generator, critic)]
        seed_all(dist.get_rank())
        for step in range(STEPS):
            critic.requires_grad_(False)
            train(generator, 1, lambda _: critic(1 * generator(batch(step))).mean(), optimizers[0])  # noqa: B023
            critic.requires_grad_(True)
            with torch.no_grad():
                fake = generator(batch(step))
            train(critic, 1, lambda _: critic(fake).mean(), optimizers[1])  # noqa: B023
            if every:
                verdicts = robust.probe(lambda z: critic(1 * generator(z)).square(), batch(step))
                assert outcomes(verdicts) == only("healthy")
        return bits(generator, critic)

    with logged() as said:
        assert training(1) == training(0)
    assert said == []


class Wrapper(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = mlp()

    def forward(self, x):
        return self.net(x)


@pytest.mark.nightly
@pytest.mark.parametrize("outer", [False, True], ids=["inside DDP", "around DDP"])
@pytest.mark.usefixtures("warm_compiler")
@on_ranks(N, limit=150)
def test_a_compiled_model_is_probed_without_recompiling(rank, outer):
    torch.compiler.reset()
    net, graphs = Wrapper(), []

    def compiled(module):
        backend = lambda graph, inputs: graphs.append(graph) or graph  # noqa: E731
        return module if rank == 1 else torch.compile(module, backend=backend)

    compiled(Wrapper())(batch(0))  # It says nothing about how another model runs.
    eager = DistributedDataParallel(mlp())
    assert outcomes(byzccl.robustify(eager).probe(eager.module, batch(0))) == only("healthy")
    torch.compiler.reset()
    graphs.clear()
    model = DistributedDataParallel(net if outer else compiled(net))
    model = compiled(model) if outer else model
    robust = byzccl.robustify(model, probe_every=1)
    with logged() as said:
        train(model, 3, lambda step: model(batch(step, 16 + rank)).square().mean())
    assert len(graphs) == (rank != 1) and len(said) == 1
    assert "on rank 1 " in said[0] and "it runs eagerly" in said[0]
    assert outcomes(robust.probe()) == only("software", 1)
    corrupt(net.net[2], slightly)
    assert outcomes(robust.probe()) == ["healthy", "software", "device", "healthy"]


@pytest.mark.nightly
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no torch.jit.script")
@on_ranks(N, limit=150)
def test_probes_keep_the_buffers_of_a_scripted_module():
    def training(every):
        torch.manual_seed(0)
        net = torch.jit.script(nn.Sequential(nn.BatchNorm1d(16), nn.Linear(16, 4)))
        ddp = DistributedDataParallel(net, broadcast_buffers=False)
        # TorchScript reorders the gradients once it is warm, which changes a sum under sketched.
        byzccl.robustify(ddp, "guarded_mean(f=1)", probe_every=every)
        train(ddp, 3)
        return bits(net)[0]

    with logged(logging.INFO) as said:
        assert training(1) == training(0)
    assert [line.partition(": ")[2] for line in said] == ["a probe finds 4 of 4 ranks healthy."] * 2


@pytest.mark.nightly
@on_ranks(N, limit=150)
def test_a_model_under_replicate_is_probed():
    net = replicate(mlp())
    robust = byzccl.robustify(net, probe_every=2)
    corrupt(net[2], slightly)
    train(net, 3)
    assert [record.verdict or "healthy" for record in robust.watch.ranks()] == only("device")


class Contrastive(Wrapper):
    def forward(self, x):
        own = self.net(x)
        everybody = torch.cat(collectives.all_gather(own))
        return (own @ everybody.T).min(1).values.mean()


@pytest.mark.nightly
def test_a_rank_that_raises_in_a_probe_leaves_nobody_in_a_collective():
    def body(rank):
        model = Contrastive()
        ddp = DistributedDataParallel(model)
        robust = byzccl.robustify(ddp)
        train(ddp, 1)
        before = bits(model)[0]
        # The minimum is a tie between equal samples, and so falls on rank 0.
        assert outcomes(robust.probe()) == only("inconclusive", 0)
        reasons = set()
        for hook in (model.net[2].register_forward_hook, model.net[5].weight.register_hook):
            with hook(lambda *_: 1 / 0 if rank == BAD else None):
                reasons |= {(v.outcome, v.reason) for v in robust.probe()}
        assert bits(model)[0] == before
        train(ddp, 1)
        return reasons

    reason = "the pass failed on rank 2: ZeroDivisionError: division by zero"
    assert on_all(body) == {("inconclusive", reason)}


@pytest.mark.nightly
@on_ranks(N, limit=150)
def test_a_rank_that_evaluates_alone_with_gradients_only_postpones_the_probe(rank, monkeypatch):
    ddp = DistributedDataParallel(mlp())
    byzccl.robustify(ddp, probe_every=2)
    with logged(logging.INFO) as said:
        train(ddp, 2)
        if rank == 0:
            store_meeting.PATIENCE = 0.01
            ddp(batch(0))
        store_meeting.PATIENCE = 60
        dist.barrier()
        train(ddp, 2)
    assert said == ["[probe-summary] step 3: a probe finds 4 of 4 ranks healthy."]


@pytest.mark.nightly
def test_probing_stops_with_one_warning_if_it_cannot_leave_the_training_unchanged(monkeypatch):
    monkeypatch.setattr(saved_state, "MAX_BYTES", 0)

    def body(rank):
        pair, _ = dist.new_subgroups(2)
        warnings, counter = [], itertools.count(1)
        for hook in (
            lambda net, args, out: net[0].bias.data.add_(1) is None or None,
            lambda net, args, out: torch.ones((), requires_grad=True).backward(),
            lambda net, args, out: dist.all_reduce(torch.ones(1)),
            lambda net, args, out: out * next(counter),
        ):
            net = mlp()
            net.register_forward_hook(hook)
            ddp = DistributedDataParallel(net, process_group=pair)
            robust = byzccl.robustify(ddp, "mean")
            with logged() as said:
                train(ddp, 1)
                assert outcomes(robust.probe()) == ["inconclusive"] * 2
                train(ddp, 1)
            warnings += said
            with pytest.raises(byzccl.InvalidArgument, match="no more probes run"):
                robust.probe()
        return warnings

    changes, trains, communicates, counts = on_all(body)
    assert changes.startswith(
        "[probes-ended] step 1: no more probes run, because the forward pass changes 0.bias"
    )
    assert "calls backward()" in trains
    assert "ranks that robustify does not cover" in communicates
    assert "state outside of the model's modules" in counts


@pytest.mark.nightly
def test_join_ends_the_schedule_with_a_warning():
    def body(rank):
        ddp = DistributedDataParallel(mlp())
        byzccl.robustify(ddp, probe_every=2)
        with logged() as said, torch.distributed.algorithms.Join([ddp]):
            train(ddp, 5 if rank < N - 1 else 1)
        return said

    (warning,) = on_all(body)
    assert "probe_every has no effect from now on, because the model is in a J" in warning


@pytest.mark.nightly
@on_ranks(N, limit=150)
def test_probes_leave_what_the_training_has_computed_from_parameters():
    def training(every):
        seed_all(0)
        net = mlp()
        nn.utils.parametrizations.spectral_norm(net[0])
        net.register_forward_hook(lambda module, args, output: output + module.state)
        ddp = DistributedDataParallel(net, broadcast_buffers=False)
        byzccl.robustify(ddp, probe_every=every)

        def loss(step):
            net.state = net[5].bias.tanh()
            with nn.utils.parametrize.cached():
                return ddp(batch(step)).square().mean()

        with logged() as said:
            train(ddp, 3, loss)
        assert said == []
        return bits(net)[0]

    assert training(1) == training(0)
