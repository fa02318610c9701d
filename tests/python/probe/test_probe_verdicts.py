# SPDX-License-Identifier: MIT
"""What a probe says about faulty devices and about healthy ones, and what follows from it."""

import itertools
import logging
import math
import pickle
import re
import socket

import numpy as np
import pytest
import torch
import torch.distributed as dist
from probed import BAD, N, batch, corrupt, logged, mlp, on_all, only, outcomes, slightly, train
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import on_ranks
from views import entries_of


def started(net=None, **options):
    net = net or mlp()
    ddp = DistributedDataParallel(net)
    robust = byzccl.robustify(ddp, **options)
    train(ddp, 1)
    return net, ddp, robust


def doubled(gradient):
    gradient = gradient.clone()
    gradient[3, 5] *= 2
    return gradient


def noise(size):
    generator = torch.Generator().manual_seed(dist.get_rank())
    return lambda g: g * (1 + size * torch.randn(g.shape, generator=generator))


@pytest.mark.quick
@on_ranks(N, limit=150)
def test_a_small_error_is_named_with_the_parameter_that_it_reaches_first(rank):
    net, _ddp, robust = started()
    assert outcomes(robust.probe()) == only("healthy")
    found = []
    for change in (slightly, doubled, lambda gradient: gradient * math.nan):
        with corrupt(net[2], change):
            verdicts = robust.probe()
        assert outcomes(verdicts) == only("device")
        found.append(verdicts[BAD].parameter.partition(".")[0])
        robust.watch.release(BAD)
    with net[0].weight.register_hook(slightly if rank == BAD else lambda gradient: None):
        found.append(robust.probe()[BAD].parameter)
    robust.watch.release(BAD)
    with net[2].register_forward_hook(lambda *call: call[2] * (1 + 1e-3 * (rank == BAD))):
        verdict = robust.probe()[BAD]
    assert verdict.outcome == "device" and "first in the output of 5" in verdict.reason
    robust.watch.release(BAD)
    assert outcomes(robust.probe()) == only("healthy")
    assert found == ["2", "2", "2", "0.weight"]


@pytest.mark.nightly
@pytest.mark.parametrize("enforce", [True, False])
def test_a_confirmed_device_is_logged_ignored_and_excluded(enforce, tmp_path):
    hosts, log = tmp_path / "hosts", tmp_path / "run.jsonl"

    def body(rank):
        net = mlp()
        ddp = DistributedDataParallel(net)
        options = {"verify_every": 0, "on_fault": "warn", "exclude_file": hosts, "enforce": enforce}
        robust = byzccl.robustify(ddp, probe_every=3, **options)
        byzccl.watch(robust, log=log)
        corrupt(net[2], slightly)
        with logged() as said:
            train(ddp, 5)
            corrupt(net[0], slightly, rank=1)
            train(ddp, 5)
        records, counted = robust.watch.ranks(), robust.report().participating
        return said, [r.verdict for r in records], [r.ignored for r in records], counted

    (first, second), verdicts, ignored, counted = on_all(body)
    assert re.fullmatch(
        rf"\[faulty-device\] step 3: rank 2 \({socket.gethostname()}\) has a faulty device "
        r'\(verdict "device"\)\. Evidence: its result on the same batch differs from the other '
        r"ranks', first in 2\.(weight|bias) \(by 1e-04\)\. Action taken: "
        + ("Its gradient is excluded from now on" if enforce else "None, so the rank stays")
        + r".*\. Restart without it, .*: no passed check is on record\.",
        first,
    )
    assert second.startswith("[faulty-device] step 6: rank 1 ")
    assert ("is still used" in second) == enforce
    assert verdicts == ["", "device", "device", ""]
    assert ignored == [False, False, enforce, False]
    assert hosts.exists() == enforce
    if enforce:
        assert counted == (0, 1, 3) and hosts.read_text() == f"{socket.gethostname()}\n"
    entries = entries_of(log)
    assert [e["said"] for e in entries if e["event"] == "verdict"] == [
        x.partition(": ")[2] for x in (first, second)
    ]


@pytest.mark.nightly
def test_a_fault_in_one_pass_of_five_is_transient_and_then_confirmed():
    def body(rank):
        net, _ddp, robust = started()
        robust.probe()  # The first probe of a job has two passes.
        passes = itertools.count()
        corrupt(net[2], lambda gradient: slightly(gradient) if next(passes) % 5 == 2 else None)
        return [outcomes(robust.probe()) for _ in range(6)]

    expected = "healthy", "healthy", "transient", "healthy", "healthy", "device"
    assert on_all(body) == [only(outcome) for outcome in expected]


@pytest.mark.nightly
@on_ranks(N, limit=150)
def test_noise_on_every_rank_blames_nobody_and_hides_no_larger_error():
    net, _ddp, robust = started()
    for size in (1e-7, 1e-3):
        with corrupt(net[2], noise(size), rank=None):
            for _ in range(3):
                assert outcomes(verdicts := robust.probe()) == only("healthy")
    assert "the noise of all ranks" in verdicts[0].reason
    # Noise in the forward pass can flip a ReLU, so one rank must stand out in many passes.
    jitter = noise(1e-6)
    net[0].register_forward_hook(lambda module, args, output: jitter(output))
    assert outcomes(robust.probe()) == only("healthy")
    corrupt(net[2], lambda gradient: 1.01 * gradient)
    assert outcomes(robust.probe()) == only("device")


@pytest.mark.nightly
def test_other_rounding_blames_no_device():
    def body(rank):
        torch.manual_seed(0)
        # The gradient of a bias before BatchNorm consists of rounding errors.
        layers = nn.Linear(16, 48), nn.BatchNorm1d(48), nn.ReLU(), nn.Linear(48, 4)
        net, ddp, robust = started(nn.Sequential(*layers), robust_buffers=True)
        with corrupt(net[1], lambda gradient: gradient * 3 / 3):
            backward = robust.probe()
        with net[0].register_forward_hook(lambda *call: call[2] * 3 / 3 if rank == BAD else None):
            forward = robust.probe()
        for verdicts in (backward, forward):
            assert outcomes(verdicts) == only("inconclusive")
            assert "the rounding of other kernels" in verdicts[BAD].reason
        with torch.autocast("cpu", torch.bfloat16):
            loss = ddp(batch(1)).square().mean()
        loss.backward()
        with corrupt(net[1], lambda gradient: gradient * 3 / 3):
            assert outcomes(robust.probe()) == only("inconclusive")
        with corrupt(net[1], lambda gradient: gradient * 1.25):
            return outcomes(robust.probe())

    assert on_all(body) == only("device")


@pytest.mark.nightly
@on_ranks(N, limit=150)
def test_an_argument_that_one_rank_chooses_differently_blames_no_device(rank):
    _net, ddp, robust = started()
    task, function = (np.str_("long"), torch.relu) if rank == BAD else (np.str_("a"), torch.tanh)
    verdicts = robust.probe(lambda b: ddp(b[0] * len(b[1])).square().mean(), (batch(0), task))
    assert outcomes(verdicts) == only("healthy")
    verdicts = robust.probe(lambda b: ddp(b[1](b[0])).square().mean(), (batch(0), function))
    assert outcomes(verdicts)[BAD] == "inconclusive" and "unlike that" in verdicts[BAD].reason


class Tempered(nn.Sequential):
    def __init__(self):
        super().__init__(*mlp())
        self.temperature, self.draws = 1.0, lambda: None
        self.register_buffer("offset", torch.zeros(16))

    def forward(self, x):
        self.draws()
        return super().forward(x / self.temperature + self.offset)


@pytest.mark.nightly
@on_ranks(N, limit=150)
def test_software_that_differs_gets_its_own_words(rank):
    net, ddp, robust = started(Tempered(), robust_buffers=True, enforce=False)  # No repair.
    ddp.output_device = rank  # On GPUs it differs between the ranks of a host.
    changes = {
        "the training flag; look for a model.eval()": lambda on: net.train(not on),
        "such as dropout": lambda on: setattr(net[4], "p", 0.2 if on else 0.1),
        "the frozen parameters": lambda on: net[0].requires_grad_(not on),
        "the parameter 5.bias": lambda on: net[5].bias.data.neg_(),
        "the buffer offset": lambda on: net.offset.fill_(on),
        "the attributes of its modules": lambda on: setattr(net, "temperature", 1.0 + on),
        "draws other random": lambda on: setattr(net, "draws", lambda: torch.rand(int(on))),
    }
    for words, change in changes.items():
        if rank == BAD:
            change(True)
        verdicts = robust.probe()
        assert outcomes(verdicts) == only("software") and words in verdicts[BAD].reason, words
        if rank == BAD:
            change(False)
    assert outcomes(robust.probe()) == only("healthy")


@pytest.mark.nightly
@on_ranks(N, limit=150)
def test_results_without_a_majority_are_inconclusive(rank):
    net, _ddp, robust = started()
    reasons = []
    robust.probe()
    for change in (lambda g: g * (1 + rank**4), noise(1), lambda g: g * math.nan):
        with corrupt(net[5], change, rank=None):
            verdicts = robust.probe()
        assert outcomes(verdicts) == ["inconclusive"] * N
        reasons.append(verdicts[0].reason)
    assert reasons == [
        "no majority of the ranks gets the same result",
        "the pass does not repeat its result",
        "the gradient is zero or not finite on most ranks",
    ]


@pytest.mark.nightly
@on_ranks(2, limit=150)
def test_two_ranks_can_agree_but_cannot_name_a_device():
    with logged(logging.INFO) as said:
        net, ddp, robust = started(against="faults", probe_every=1)
        train(ddp, 2)
    assert said == []
    healthy = outcomes(robust.probe())
    corrupt(net[2], slightly, rank=1)
    assert healthy == ["healthy"] * 2
    assert outcomes(robust.probe()) == ["inconclusive"] * 2


@pytest.mark.nightly
@on_ranks(N, limit=150)
def test_a_new_suspect_is_probed_at_once(rank):
    found = []
    for cause in ("device", "data"):
        net = mlp()
        ddp = DistributedDataParallel(net)
        robust = byzccl.robustify(ddp, probe_every=1000)
        scale = 100 if (rank, cause) == (BAD, "data") else 1
        if cause == "device":
            corrupt(net[2], lambda gradient: 100 * gradient)
        with logged() as said:
            train(ddp, 6, lambda step: scale * ddp(batch(step)).square().mean())  # noqa: B023
        assert len(said) == 1 and "] step 3: rank 2 " in said[0]
        found += [record.verdict for record in robust.suspects()]
    assert found == ["device", "data"]


@pytest.mark.nightly
@on_ranks(6, limit=150)
def test_a_rank_of_a_voter_is_named():
    net = mlp()
    ddp = DistributedDataParallel(net)
    robust = byzccl.robustify(ddp, against="faults", ranks_per_voter=2)
    train(ddp, 1)
    corrupt(net[2], slightly, rank=3)
    assert outcomes(robust.probe()) == only("device", 3, 6)
    assert [record.ignored for record in robust.watch.ranks()] == [False, True, False]


@on_ranks(N, limit=150)
def test_mistakes_in_the_options_are_refused():
    def refused(message):
        return pytest.raises(byzccl.InvalidArgument, match=message)

    ddp = DistributedDataParallel(mlp())
    for options, message in [
        ({"probe_every": -1}, "must not be negative"),
        ({"probe_every": True}, "must be a number of steps"),
        ({"probe_every": 0.5}, "must be an integer"),
        ({"exclude_file": 1}, "must be a path"),
        ({"probe_every": 1, "survive": True}, "needs all ranks"),
    ]:
        with refused(message):
            byzccl.robustify(ddp, **options)
    robust = byzccl.robustify(ddp)
    with refused("call it after the first step"):
        robust.probe()
    with refused("loss must be callable"):
        robust.probe(1)
    with refused("a batch needs a function"):
        robust.probe(batch=1)
    assert outcomes(robust.probe(lambda x: ddp(x).sum(), batch(0))) == only("healthy")


def test_a_verdict_of_an_earlier_release_unpickles():
    fields = {"step": 1, "rank": 2, "host": "a", "gpu": "", "outcome": "data", "reason": "b"}
    state = pickle.dumps(fields, 2)[2:-1]
    old = b"\x80\x02cbyzccl._watch.replay\nVerdict\n)\x81" + state + b"b."
    assert pickle.loads(old) == byzccl.Verdict(**fields)
