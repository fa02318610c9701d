# SPDX-License-Identifier: MIT
"""CUDA graphs of whole training steps under DDP and FSDP2."""

import copy
import os
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel

import byzccl
from gpu import DDP_WARM_UP, NEEDS_NCCL, check_path, on_gpus, sized, use_path
from ranks import await_events, mark
from shards import batch, net, sharded

pytestmark = NEEDS_NCCL

STEPS = DDP_WARM_UP + sized(20, 6)


def train(rank, model, captures, rule, options):
    """Returns the parameters, counts and suspects. Rank 2 turns faulty after the warm-up."""
    robust = byzccl.robustify(model, rule, planned=True, timeout=30, **options)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
    x, factor = batch(0, 0).cuda(), torch.full((), 1 + rank / 10, device="cuda")

    def step():
        optimizer.zero_grad()
        (model(x).square().mean() * factor).backward()
        optimizer.step()

    for _ in range(DDP_WARM_UP):
        step()
    graph = torch.cuda.CUDAGraph()
    if captures:
        with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
            step()
    factor.mul_(1000 if rank == 2 else 1)
    for number in range(DDP_WARM_UP, STEPS):
        x.copy_(batch(0, number))
        (graph.replay if captures else step)()
    counts = robust.state_dict()["steps"], robust.excluded, robust.report().step
    assert robust.error is None
    graph.reset()
    local = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]
    suspects = [record.rank for record in robust.suspects()]
    robust.watch.close()
    return local, counts, suspects


@pytest.mark.parametrize(
    ("kind", "rule", "options"),
    [
        ("DDP", "guarded_mean(f=1)", {"momentum": 0.5}),
        ("DDP", "centered_clipping(tau=0.1)", {}),
        ("FSDP", "guarded_mean(f=1)", {}),
    ],
)
def test_replays_equal_ordinary_steps(kind, rule, options):
    def body(rank):
        os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
        group = dist.new_group(backend="nccl")

        def model():
            if kind == "DDP":
                return DistributedDataParallel(net().cuda(), process_group=group)
            return sharded(mesh=DeviceMesh.from_group(group, "cuda"))

        with torch.cuda.stream(torch.cuda.Stream()):
            ordinary = train(rank, model(), False, rule, options)
            replayed = train(rank, model(), True, rule, options)
            torch.testing.assert_close(replayed, ordinary)
        if rule.startswith("guarded_mean"):
            assert replayed[2] == [2]

    on_gpus(3, body)


def test_replays_undo_only_an_absurd_growth_of_running_statistics():
    def body(rank):
        norm, x = torch.nn.BatchNorm1d(4).cuda(), torch.randn(64, 4).cuda()
        model = DistributedDataParallel(norm, broadcast_buffers=False)
        byzccl.robustify(model, planned=True, verify_every=0)
        for _ in range(DDP_WARM_UP + 2):
            x.copy_(torch.randn(64, 4))
            model(x).square().sum().backward()
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
            model(x).square().sum().backward()
        x.mul_(1e5 if rank == 0 else 100)
        graph.replay()
        has_grown = norm.running_var.max().item() > 100
        graph.reset()
        return has_grown

    assert on_side_streams(body) == [False, True, True]


class Weighted(torch.nn.Module):
    """The gradient of parameter i is (i + 1) x, with the same bits on every device."""

    def __init__(self):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.zeros(48) for _ in range(4))

    def forward(self, x):
        return sum((weight * x).sum() * (i + 1) for i, weight in enumerate(self.weights))


class Replica:
    """DDP with two buckets over the default Gloo group, which no later step uses."""

    def __init__(self, device, rule, planned=True, **options):
        self.x = torch.ones(48, device=device)
        self.model = DistributedDataParallel(Weighted().to(device), bucket_cap_mb=380 / 2**20)
        self.robust = byzccl.robustify(self.model, rule, planned=planned, **options)
        for _ in range(DDP_WARM_UP if device == "cuda" else 0):
            self.step()

    def step(self):
        self.model.zero_grad(set_to_none=False)
        self.model(self.x).backward()

    def capture(self):
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
            self.step()
        return graph

    def gradient(self):
        return torch.cat([weight.grad for weight in self.model.parameters()]).cpu()


def on_side_streams(body, **options):
    """A graph cannot capture the default stream."""

    def with_stream(rank):
        with torch.cuda.stream(torch.cuda.Stream()):
            return body(rank)

    return on_gpus(3, with_stream, **options)


@pytest.mark.parametrize(
    ("path", "rule", "options"),
    [
        ("fused", "guarded_mean(f=1)", {"momentum": 0.5}),
        ("sketched", "guarded_mean(f=1)", {"sketch_seed": 5}),
        ("ring", "median", {"compress": "fp16"}),
        ("sharded", "centered_clipping(tau=1)", {}),
    ],
)
def test_replays_equal_steps_on_the_cpu_also_after_a_failed_rule_and_a_load(path, rule, options):
    def body(rank):
        wanted, replica = (Replica(d, rule, **options, **use_path(path)) for d in ("cpu", "cuda"))
        for _ in range(DDP_WARM_UP):
            wanted.step()
        steps = DDP_WARM_UP

        def check(step, factor=1.0):
            nonlocal steps
            steps += 1
            x = (torch.arange(48.0) * (1 + rank) + steps).sin() * (100 if rank == 2 else 1)
            replica.x.copy_(wanted.x.copy_(x * factor))
            wanted.step()
            step()
            ours, theirs = replica.gradient(), wanted.gradient()
            torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-4, equal_nan=True)
            budgets = (each.robust.state_dict()["budgets"] for each in (replica, wanted))
            torch.testing.assert_close(*budgets, rtol=1e-3, atol=0)

        check(replica.step)
        check_path(path, replica.robust.report())
        states = [copy.deepcopy(each.robust.state_dict()) for each in (wanted, replica)]
        if path == "sketched":  # It has no tensors, which would have to be loaded by a step.
            replica.robust.load_state_dict(states[1])
        graph = replica.capture()
        assert replica.robust.state_dict()["steps"] == steps  # A capture is not a step.
        check(graph.replay)
        check(graph.replay, torch.nan)
        check(replica.step)
        check(graph.replay)
        assert replica.robust.excluded == wanted.robust.excluded
        assert replica.robust.report().step + 1 == replica.robust.state_dict()["steps"] == steps
        for each, state in zip((wanted, replica), states, strict=True):
            each.robust.load_state_dict(state)
        check(graph.replay)
        assert replica.robust.state_dict()["steps"] == DDP_WARM_UP + 2
        graph.reset()

    on_side_streams(body)


def test_replays_of_fsdp_are_read_in_order_without_a_call_from_the_program():
    def body(rank):
        model, x = sharded(), batch(0, 0).cuda()
        robust = byzccl.robustify(model, "guarded_mean(f=1)", planned=True)
        robust.watch.close()
        tally = robust._selections.tally

        def step():
            model.zero_grad()
            (model(x).square().mean() * (1, 1.1, 1000)[rank]).backward()

        step()
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
            step()
        tally.watch(True)
        for rounds in (1, 2, 3):  # The device holds fewer reports than all rounds make.
            for _ in range(4):
                graph.replay()
            step()
            # The newest step is held back, because it may still get further reports.
            while len(tally.steps(1, False)) < 3 * (5 * rounds - 1):
                time.sleep(0.005)
        read = [(each.report.step, each.step) for each in tally.steps(1, True)]
        assert read == [(call, call // 3) for call in range(3, 48)]
        assert robust.excluded == (0, 0, 48)
        graph.reset()

    on_side_streams(body, nccl=True)


@pytest.mark.parametrize("option", ["planned", "tamper", "measure_every", "momentum"])
def test_an_option_that_a_graph_cannot_capture_is_named_and_training_continues(option):
    def body(rank):
        with byzccl.attack.inject(tamper=(lambda gradient: None) if option == "tamper" else None):
            replica = Replica("cuda", "median", planned=option != "planned", momentum=0.5)
        if option == "measure_every":
            byzccl.watch(replica.robust, measure_every=1, on_exceed="warn")
        if option == "momentum":  # Loaded momentum must be copied into the buckets first.
            replica.robust.load_state_dict(replica.robust.state_dict())
        with pytest.raises((byzccl.InvalidArgument, RuntimeError), match=option):
            replica.capture()
        replica.step()
        assert (
            replica.robust.state_dict()["steps"] == DDP_WARM_UP + 1 and replica.robust.error is None
        )

    on_side_streams(body)


def test_a_captured_step_refuses_changes_and_a_failed_replay_leaves_its_error():
    def body(rank):
        rule = "guarded_mean(f=1)"
        replica = Replica("cuda", rule, timeout=5)
        robust, graph = replica.robust, replica.capture()
        robust.rule = rule
        for name, value in (("rule", "median"), ("weights", 2), ("participating", False)):
            with pytest.raises(byzccl.InvalidArgument, match=name):
                setattr(robust, name, value)
        with pytest.raises(byzccl.InvalidArgument, match="ignored"):
            robust._hook.ignore([2])
        with pytest.raises(byzccl.InvalidArgument, match="measure_every"):
            byzccl.watch(robust, measure_every=2, on_exceed="warn")
        if rank == 1:
            await_events("failed0", "failed2")
        else:
            graph.replay()
            assert robust._hook.counts().steps == DDP_WARM_UP
            mark(f"failed{rank}")
            assert "rank 1" in str(robust.error) and replica.gradient().isnan().all()
        graph.reset()

    on_side_streams(body)
