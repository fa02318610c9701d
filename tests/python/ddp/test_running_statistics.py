# SPDX-License-Identifier: MIT
"""A pass that ruins running statistics is undone, and no other pass changes by a bit."""

import copy
import io
import math
from contextlib import nullcontext
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.distributed._composable.replicate import replicate
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

import byzccl
from byzccl._training.running_statistics import guard
from ranks import on_ranks

SETTLED = 11
FAULTS = {"nan": lambda x: x * math.nan, "huge": lambda x: x * 1e4, "shifted": lambda x: x + 1e4}


class Net(nn.Module):
    def __init__(self, reentrant=None):
        super().__init__()
        torch.manual_seed(1)
        self.first, self.norm, self.last = nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 1)
        self.reentrant = reentrant

    def forward(self, x):
        x = self.first(x)
        if self.reentrant is None:
            return self.last(self.norm(x))
        return self.last(checkpoint(self.norm, x, use_reentrant=self.reentrant))


def batch(step, rank=0):
    return torch.randn(16, 6, generator=torch.Generator().manual_seed(100 * step + rank))


def statistics(norm):
    return torch.cat([norm.running_mean, norm.running_var])


def guarded_and_plain(make=lambda: nn.BatchNorm1d(6), steps=SETTLED):
    guarded, plain = make(), make()
    guard(guarded, enforces=True)
    for step in range(steps):
        for each in guarded, plain:
            each(batch(step).to(each.running_mean.dtype))
    assert torch.equal(statistics(guarded), statistics(plain))
    return guarded, plain


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64], ids=str)
def test_a_ruinous_pass_is_undone_after_a_cast(fault, dtype):
    guarded, plain = (each.to(dtype) for each in guarded_and_plain())
    guarded(FAULTS[fault](batch(50)).to(dtype)).sum().backward()
    assert torch.equal(statistics(guarded), statistics(plain))


@pytest.mark.parametrize(
    "mode", [torch.inference_mode, lambda: torch.autocast("cpu")], ids=["inference", "autocast"]
)
def test_the_state_does_not_depend_on_the_mode_of_the_pass(mode):
    guarded, plain = (each.half() for each in guarded_and_plain())
    for each in mode(), nullcontext():
        with each:
            guarded(batch(50).half() * math.nan)
        assert torch.equal(statistics(guarded), statistics(plain))


def test_data_that_has_changed_for_good_loses_one_update_even_in_a_rarely_used_layer():
    guarded, plain = guarded_and_plain()
    guarded(1e3 * batch(50))
    for step in range(3):
        guarded.track_running_stats = False
        guarded(batch(step))
        guarded.track_running_stats = True
        for each in guarded, plain:
            each(1e3 * batch(step))
    assert torch.equal(statistics(guarded), statistics(plain))


@pytest.mark.parametrize(("period", "undone"), [(8, [0]), (300, [0]), (1002, [0, 1, 2])])
def test_a_growth_that_recurs_stays(period, undone):
    guarded, plain = guarded_and_plain()
    for rare in range(3):
        for each in [guarded] if rare in undone else [guarded, plain]:
            each(1e3 * batch(rare))
        assert torch.equal(statistics(guarded), statistics(plain))
        for step, each in product(range(period - 1), (guarded, plain)):
            each(batch(step))


@pytest.mark.parametrize("steps", [1, SETTLED])
def test_a_huge_batch_is_undone_early_after_a_resume_and_in_several_passes(steps):
    _, plain = guarded_and_plain(steps=steps)
    guard(resumed := nn.BatchNorm1d(6), enforces=True)
    resumed.load_state_dict(plain.state_dict())
    for _ in range(4):
        resumed(1e9 * batch(50))
    assert torch.equal(statistics(resumed), statistics(plain))
    for each in resumed, plain:  # By now the data have changed for good.
        each(1e9 * batch(51))
    assert torch.equal(statistics(resumed), statistics(plain))


def test_large_data_resets_loads_and_silent_layers_are_no_damage():
    guarded, plain = guarded_and_plain(steps=0)
    large = {name: 1e9 * x for name, x in plain.state_dict().items() if "running" in name}
    for change, scale, steps in (
        (lambda _: None, 1e3, 20),
        (nn.BatchNorm1d.reset_running_stats, 1e3, 20),
        (lambda norm: norm.load_state_dict(large, strict=False), 0, 400),
        (lambda _: None, 1, 3),
    ):
        for each in guarded, plain:
            change(each)
            for step in range(steps):
                each(scale * batch(step))
        assert torch.equal(statistics(guarded), statistics(plain))


def test_only_ruined_layers_return_and_other_buffers_are_left_alone():
    class Tracker(nn.Module):
        def __init__(self):
            super().__init__()
            for name in "loss_running_mean", "size_running_mean", "mask":
                self.register_buffer(name, torch.zeros(()))

        def forward(self, loss, size):
            self.loss_running_mean = self.loss_running_mean + loss
            self.size_running_mean += size
            self.mask -= math.inf

    guard(tracker := Tracker(), enforces=True)
    for step in range(20):
        tracker(math.nan if step % 2 else 1, 1e6 * (step == 15))
    assert [each.item() for each in tracker.buffers()] == [10, 1e6, -math.inf]


class Normalizer(nn.Module):
    """It trains with the moments of all batches so far, as in reinforcement learning."""

    def __init__(self):
        super().__init__()
        for name, value in ("running_mean", 0.0), ("running_var", 1.0), ("count", 0.0):
            self.register_buffer(name, torch.full((6,), value))

    def forward(self, x):
        self.count += 1
        self.running_mean = self.running_mean.lerp(x.mean(0), 1 / self.count)
        self.running_var.lerp_(x.var(0), 1 / self.count)
        return (x - self.running_mean) / self.running_var.sqrt()


@pytest.mark.parametrize(("factor", "mean", "hidden"), [(200, 0, 1), (200, 1e4, 1), (1e9, 0, 4)])
def test_a_normalizer_trains_without_a_change_if_a_growth_lasts(factor, mean, hidden):
    guarded, plain = guarded_and_plain(Normalizer, steps=0)
    for step, each in product(range(SETTLED), (guarded, plain)):
        each(batch(step) + mean)
    before = statistics(guarded)
    for step in range(6):
        x = factor * batch(step) + mean * (1 - step / 1000)
        assert torch.equal(guarded(x), plain(x))
        assert torch.equal(statistics(guarded), before if step < hidden else statistics(plain))


@pytest.mark.parametrize("fault", FAULTS)
def test_a_normalizer_keeps_nothing_of_an_isolated_batch(fault):
    guarded, _ = guarded_and_plain(Normalizer)
    before = statistics(guarded)
    guarded(FAULTS[fault](batch(50)))
    assert torch.equal(statistics(guarded), before)
    for step in range(3):
        guarded(batch(step))
        assert statistics(guarded).abs().max() < 2
    assert not torch.equal(statistics(guarded), before)


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_load_ends_the_growth_of_a_normalizer(has_failed):
    guarded, plain = guarded_and_plain(Normalizer)
    guarded(1e4 * batch(50))
    if has_failed:
        with pytest.raises(AttributeError):
            guarded(None)
    plain(batch(50))
    guarded.load_state_dict(plain.state_dict())
    assert torch.equal(guarded(batch(51)), plain(batch(51)))


@pytest.mark.parametrize("growing", [(0, 1, 2), (0,), (2,)], ids=str)
@on_ranks(3)
def test_a_rank_resumes_only_its_own_growth_and_only_with_rank_0(rank, growing):
    ddp = DistributedDataParallel(nn.Sequential(Normalizer(), nn.Linear(6, 1)))
    byzccl.robustify(ddp, "mean")
    starts = []
    ddp.module.register_forward_pre_hook(lambda net, _: starts.append(net[0].running_var.max()))
    for step in range(SETTLED + 2):
        factor = 200 if step == SETTLED and rank in growing else 1
        ddp(factor * batch(step, rank)).sum().backward()
    assert (starts[-1] > 100) == (rank in growing and 0 in growing)
    largest = statistics(ddp.module[0]).abs().max()
    assert largest > 100 if len(growing) > 1 else largest < 2


def ranks_of_voters(*voters):
    store, norms = torch.distributed.HashStore(), [nn.BatchNorm1d(6) for _ in voters]
    for norm, voter in zip(norms, voters, strict=True):
        norm.job = Mock(voters=SimpleNamespace(store=store, own=voter))
        norm.job.optimizers.reductions = lambda: 0
        guard(norm, True, norm.job)
        for step in range(SETTLED):
            norm(batch(step))
    return norms


def has_grown(norm):
    return norm.state_dict()["running_var"].max() > 100


@pytest.mark.parametrize(("lead", "returns"), [(0, True), (15, True), (16, False)])
def test_a_growth_of_two_ranks_returns_also_to_one_that_is_ahead(lead, returns):
    first, second, other = ranks_of_voters(0, 1, 2)
    first(1e4 * batch(50))
    for step in range(lead):
        first(batch(step))
    assert not has_grown(first)
    second(1e4 * batch(51))
    assert [has_grown(each) for each in (first, second, other)] == [returns, True, False]


def test_no_growth_returns_for_nan_equal_statistics_one_voter_or_another_step():
    first, synchronized, of_same_voter, broken, later = norms = ranks_of_voters(0, 1, 0, 2, 3)
    for norm in first, synchronized:
        norm(1e9 * batch(50))
    later.job.optimizers.reductions = lambda: 1
    later(1e9 * batch(51))
    broken(math.nan * batch(52))
    of_same_voter(1e9 * batch(53))
    assert all(not has_grown(each) and statistics(each).max() < 2 for each in norms)


def test_a_growth_does_not_return_into_loaded_statistics():
    first, second = ranks_of_voters(0, 1)
    saved = copy.deepcopy(first.state_dict())
    first(1e4 * batch(50))
    first.load_state_dict(saved)
    second(1e4 * batch(51))
    first(batch(52))
    assert not has_grown(first)


def test_the_number_of_operators_does_not_depend_on_the_layers():
    class Operators(TorchDispatchMode):
        count = 0

        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            self.count += not operator.is_view and "detach" not in str(operator)
            return operator(*args, **(kwargs or {}))

    def count(layers):
        buffers = list(nn.Sequential(*map(nn.BatchNorm1d, [4] * layers)).named_buffers())
        (core := byzccl._C.RunningStatistics(None, 0)).remember(buffers, 0)
        buffers[0][1].fill_(math.nan)
        with Operators() as operators:
            core.undo_damage(buffers, may_have_loaded=False)
            core.remember(buffers, 1)
        assert buffers[0][1].isfinite().all()
        return operators.count

    assert 0 < count(2) == count(50)


def wrapped(kind):
    """Returns the network, the model for robustify, and the function that runs a pass."""
    net = Net({"checkpoint": False, "reentrant": True}.get(kind))
    if kind in ("fsdp", "hsdp"):
        shape = (4,) if kind == "fsdp" else (4, 1)
        names = ("replicate", "shard")[-len(shape) :]
        fully_shard(net, mesh=init_device_mesh("cpu", shape, mesh_dim_names=names))
        return net, net, net
    if kind == "replicate":
        return net, replicate(net), net
    if kind == "fullgraph":
        net.compile(backend="aot_eager", fullgraph=True)
    ddp = DistributedDataParallel(net)
    if kind == "compiled":
        return net, ddp, torch.compile(ddp, backend="aot_eager")
    return net, ddp, ddp.forward if kind == "forward" else ddp


def check_training(rank, kind, faults=("nan", "huge", "nan")):
    (net, model, run), (plain, plain_model, run_plain) = wrapped(kind), wrapped(kind)
    byzccl.robustify(model, "median")
    byzccl.robustify(plain_model, "median", enforce=False)
    for step in range(SETTLED):
        for each in run, run_plain:
            each(batch(step, rank)).sum().backward()
        assert torch.equal(statistics(net.norm), statistics(plain.norm))
    for fault in faults:
        before = statistics(net.norm)
        x = FAULTS[fault](batch(50)) if rank == 0 else batch(50, rank)
        with model.no_sync() if kind == "no_sync" else nullcontext():
            run(x).sum().backward()
        saved = net.state_dict()
        after = torch.cat([saved["norm.running_mean"], saved["norm.running_var"]])
        assert torch.equal(after, before) == (rank == 0)
        run(batch(51, rank)).sum().backward()
        assert statistics(net.norm).abs().max() < 2
    run_plain(batch(50) * math.nan).sum().backward()
    assert statistics(plain.norm).isnan().all()


@pytest.mark.quick("ddp")
@pytest.mark.parametrize(
    "kind", ["ddp", "no_sync", "checkpoint", "reentrant", "replicate", "fsdp", "hsdp"]
)
@on_ranks(4)
def test_a_bad_batch_on_rank_0_reaches_no_save_and_no_other_rank(rank, kind):
    check_training(rank, kind)


@pytest.mark.parametrize("kind", ["ddp", "uneven", "checkpoint", "replicate", "fsdp", "hsdp"])
@on_ranks(4)
def test_a_growth_on_two_ranks_stays_as_without_the_guard(rank, kind):
    (net, model, run), (plain, plain_model, run_plain) = wrapped(kind), wrapped(kind)
    byzccl.robustify(model, "median")
    byzccl.robustify(plain_model, "median", enforce=False)
    for step in range(SETTLED + 3):
        factor = 100 if step == SETTLED and rank in (0, 3) else 1
        for each in run, run_plain:
            if kind == "uneven" and step == 1:
                with each.no_sync(), torch.no_grad():
                    for own in range(1 + rank):
                        each(batch(own))
            each(factor * batch(step, rank)).sum().backward()
        lost = 0.5 if kind == "checkpoint" and step >= SETTLED else 0  # one of its two updates
        variance = net.state_dict()["norm.running_var"]
        torch.testing.assert_close(variance, plain.norm.running_var, rtol=lost, atol=0)


@on_ranks(3)
def test_a_direct_call_of_forward_is_kept_finite(rank):
    check_training(rank, "forward", ["nan"])


@pytest.mark.usefixtures("warm_compiler")
@pytest.mark.parametrize("kind", ["compiled", "fullgraph"])
@on_ranks(1, limit=120)
def test_compiled_models(rank, kind):
    check_training(rank, kind)


@on_ranks(1)
def test_a_step_that_a_scaler_skips_is_undone_too():
    net, ddp, _ = wrapped("checkpoint")
    byzccl.robustify(ddp, "mean")
    before, scaler = statistics(net.norm), torch.amp.GradScaler("cpu")
    scaler.scale(ddp(batch(0) * math.nan).sum()).backward()
    scaler.step(torch.optim.SGD(net.parameters(), 0.1))
    torch.save(net, file := io.BytesIO())
    assert b"byzccl" not in file.getvalue()
    file.seek(0)
    assert torch.equal(statistics(torch.load(file, weights_only=False).norm), before)


@on_ranks(1)
def test_a_copy_has_a_guard_of_its_own_once_it_is_robustified():
    net, ddp, _ = wrapped("ddp")
    byzccl.robustify(ddp, "mean")
    before, twin = statistics(net.norm), copy.deepcopy(ddp)
    with torch.no_grad():
        twin(batch(0))
    assert torch.equal(statistics(net.norm), before)
    byzccl.robustify(twin, "mean")
    before = statistics(twin.module.norm)
    twin(batch(0) * math.nan)
    assert torch.equal(statistics(twin.module.norm), before)
