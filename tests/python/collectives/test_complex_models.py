# SPDX-License-Identifier: MIT
"""Models with complex parameters under robustify, beside the same models under plain torch."""

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import listen, on_ranks

N = 4


class Spectral(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.lift = nn.Linear(8, 8)
        self.first = nn.Linear(8, 8, dtype=torch.complex64)
        self.last = nn.Linear(8, 4, dtype=torch.complex64)

    def forward(self, x):
        return self.last(self.first(torch.fft.fft(self.lift(x)))).abs()


def wrapped(kind):
    net = Spectral()
    if kind == "DDP":
        net.first.weight = nn.Parameter(net.first.weight.detach().t().contiguous().t())
        return DistributedDataParallel(net)
    names = ("replicate", "shard") if kind == "HSDP" else ("shard",)
    mesh = init_device_mesh("cpu", (N, 1) if kind == "HSDP" else (N,), mesh_dim_names=names)
    for part in (net.lift, net.first, net.last, net):
        fully_shard(part, mesh=mesh)
    return net


def train(model, optimizer, rank, steps, before_update=lambda step: None):
    for step in steps:
        optimizer.zero_grad()
        x = torch.randn(64, 8, generator=torch.Generator().manual_seed(N * step + rank))
        model(x).square().mean().backward()
        before_update(step)
        optimizer.step()


def values_of(model):
    return [getattr(p, "full_tensor", p.detach)().clone() for p in model.parameters()]


@pytest.mark.parametrize("kind", ["DDP", "FSDP2", "HSDP"])
@on_ranks(N, limit=120)
def test_a_healthy_job_trains_as_under_torch(rank, kind):
    plain, model, lines = wrapped("DDP"), wrapped(kind), listen()
    train(plain, torch.optim.Adam(plain.parameters(), 0.01), rank, range(6))
    robust = byzccl.robustify(model, against="faults", verify_every=2, on_fault="raise")
    train(model, torch.optim.Adam(model.parameters(), 0.01), rank, range(6))
    torch.testing.assert_close(values_of(model), values_of(plain))
    assert lines == [] and robust.state_dict()["last_clean_step"] > 0


@pytest.mark.parametrize("rule", ["centered_clipping(tau=0.5)", "median"])
@on_ranks(N, limit=120)
def test_the_state_of_a_rule_and_the_momentum_cover_both_parts(rank, rule):
    """The rule sees the same numbers as for a model that holds the parts as real parameters."""

    class Scaled(nn.Module):
        def __init__(self, convert):
            super().__init__()
            self.weights = nn.ParameterList(convert(torch.ones(n, 2)) for n in (3, 5))

        def forward(self, x):
            pairs = [torch.view_as_real(w) if w.is_complex() else w for w in self.weights]
            return x @ torch.cat(pairs).square()

    def start(convert):
        model = DistributedDataParallel(Scaled(convert))
        robust = byzccl.robustify(model, rule, momentum=0.5)
        return model, robust, torch.optim.SGD(model.parameters(), 0.01)

    real, _, optimizer = start(torch.clone)
    train(real, optimizer, rank, range(6))
    model, robust, optimizer = start(torch.view_as_complex)
    train(model, optimizer, rank, range(3))
    resumed, again, optimizer = start(torch.view_as_complex)
    again.load_state_dict(again.state_dict())
    resumed.load_state_dict(model.state_dict())
    again.load_state_dict(robust.state_dict())
    train(resumed, optimizer, rank, range(3, 6))
    torch.testing.assert_close([*map(torch.view_as_real, values_of(resumed))], values_of(real))


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@on_ranks(N, limit=120)
def test_a_wrong_imaginary_part_of_a_gradient_is_left_out(rank, kind):
    model = wrapped(kind)
    robust = byzccl.robustify(model, against="faults")

    def spoil(layer, _):  # FSDP2 gives the layer another parameter for each pass.
        def once(gradient):
            hook.remove()
            return gradient + 1e6j * (rank == 2)

        hook = layer.weight.register_hook(once)

    getattr(model, "module", model).first.register_forward_pre_hook(spoil)
    train(model, torch.optim.SGD(model.parameters(), 0.001), rank, range(12))
    assert max(each.abs().max() for each in values_of(model)) < 1
    found = [(each.rank, each.deviating_parameter) for each in robust.suspects()]
    assert found == [(2, "first.weight" if kind == "DDP" else "first")]


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@on_ranks(N, limit=120)
def test_the_guard_and_the_inspections_read_imaginary_parts(rank, kind):
    model = wrapped(kind)
    byzccl.robustify(model, against="faults", verify_every=2, on_fault="raise")
    weight = getattr(model, "module", model).last.weight
    optimizer = torch.optim.SGD(model.parameters(), 0.001)

    def spoil(tensor):
        local = getattr(tensor, "to_local", tensor.detach)()
        torch.view_as_real(local.detach())[0, 0, 1] = torch.nan

    train(model, optimizer, rank, range(3), lambda step: step == 1 and spoil(weight.grad))
    assert all(each.isfinite().all() for each in values_of(model))
    spoil(weight)
    with pytest.raises(byzccl.DamagedModelError, match=r"last\.weight"):
        train(model, optimizer, rank, range(3, 12))
