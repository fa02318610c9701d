# SPDX-License-Identifier: MIT
"""Sparse gradients, the parameters that DDP does not manage, and the default device."""

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import on_ranks

ROWS = 9


class Words(torch.nn.Module):
    def __init__(self, table=torch.nn.Embedding):
        super().__init__()
        self.words = table(ROWS, 4, sparse=True)
        self.last = torch.nn.Linear(4, 2)

    def forward(self, x):
        return self.last(self.words(x))


def table_in_bags(*sizes, sparse):
    return torch.nn.EmbeddingBag(*sizes, sparse=sparse)


def frozen(net):
    net.words.requires_grad_(False)
    return DistributedDataParallel(net)


def ignored(net):
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["words.weight"])
    return DistributedDataParallel(net)


@pytest.mark.parametrize("table", [torch.nn.Embedding, table_in_bags])
@pytest.mark.parametrize("without", [frozen, ignored])
@on_ranks(3)
def test_sparse_embeddings_that_ddp_does_not_manage(rank, without, table):
    torch.manual_seed(3)
    ddp = without(Words(table))
    robust = byzccl.ddp.robustify(ddp, "median")
    for _ in range(2):
        ddp(torch.tensor([[rank, 2]])).sum().backward()
    assert robust.report().d == 4 * 2 + 2
    return ddp.module.last.weight.grad


def train_words(rank, table, kind, is_robust):
    """Only the first of a rank's two words has a gradient, and the third rank ends early."""
    torch.manual_seed(3)
    net = Words(table)
    ddp = DistributedDataParallel(net)
    robust = byzccl.robustify(ddp, verify_every=2) if is_robust else None
    optimizers = [kind(net.words.parameters(), 0.1), torch.optim.SGD(net.last.parameters(), 0.1)]
    with ddp.join():
        for step in range(4 if rank == 2 else 6):
            net.zero_grad()
            words = torch.tensor([[(rank + step) % ROWS], [(rank + step - 3) % ROWS]])
            ddp(words)[0].tanh().sum().backward()
            assert net.words.weight.grad.is_sparse
            for optimizer in optimizers:
                optimizer.step()
    return net, robust


@pytest.mark.parametrize("table", [torch.nn.Embedding, table_in_bags])
@pytest.mark.parametrize("kind", [torch.optim.SparseAdam, torch.optim.Adagrad, torch.optim.SGD])
@on_ranks(3)
def test_sparse_embeddings_train_as_under_plain_ddp(rank, table, kind):
    (plain, _), (net, robust) = (train_words(rank, table, kind, x) for x in (False, True))
    assert robust.report().d == ROWS * 4 + 4 * 2 + 2
    torch.testing.assert_close(net.state_dict(), plain.state_dict())


@on_ranks(3)
def test_check_replicas_compares_and_repairs_a_sparse_momentum(rank):
    ddp = DistributedDataParallel(net := Words())
    robust, optimizer = byzccl.robustify(ddp), torch.optim.SGD(net.parameters(), 0.1, 0.9)
    ddp(torch.tensor([rank])).sum().backward()
    optimizer.step()
    momentum = optimizer.state[net.words.weight]["momentum_buffer"]
    right = momentum.to_dense()
    momentum.mul_(2 if rank == 1 else 1)
    robust.check_replicas(optimizer)
    assert momentum.is_sparse and torch.equal(momentum.to_dense(), right)


@pytest.mark.parametrize("damage", [float("nan"), 1e12])
@on_ranks(3)
def test_a_bad_sparse_gradient_is_left_out_and_named(rank, damage):
    torch.manual_seed(3)
    net = Words()
    ddp = DistributedDataParallel(net)
    robust = byzccl.robustify(ddp, "guarded_mean(f=1)")
    if rank == 1:
        net.words.weight.register_hook(lambda gradient: gradient * damage)
    for _ in range(4):
        net.zero_grad()
        ddp(torch.tensor([rank])).sum().backward()
    expected = torch.zeros(ROWS, 4)
    expected[[0, 2]] = net.last.weight.sum(0) / 2
    torch.testing.assert_close(net.words.weight.grad.to_dense(), expected)
    (step,) = robust._hook.steps(3)
    assert step.deviating_parameter == ("words.weight" if rank == 1 else "")


@pytest.mark.parametrize("default", ["meta", "cuda"])
@on_ranks(3, fresh=True)
def test_another_default_device(rank, default):
    """Programs change it with `with torch.device("meta")` or torch.set_default_device."""
    torch.manual_seed(3)
    nets = [torch.nn.Linear(5, 2) for _ in range(2)]
    x = torch.full((4, 5), float(rank))
    torch.set_default_device(default)
    torch.set_default_dtype(torch.float64)
    reports = []
    for net, rule in zip(nets, ("krum(f=0)", "centered_clipping(tau=1)"), strict=True):
        ddp = DistributedDataParallel(net)
        robust = byzccl.ddp.robustify(ddp, rule)
        for _ in range(2):
            ddp(x).square().mean().backward()
        report = robust.report()
        assert report.weights.device.type == "cpu"
        reports.append((repr(report), robust.excluded, robust.state_dict()))
    y = torch.full((5,), float(rank), dtype=torch.float32, device="cpu")
    byzccl.all_reduce(y, "median")
    assert byzccl.functional.all_reduce(y, "mean").device.type == "cpu"
    byzccl.aggregate(y[None].repeat(3, 1), "nnm+krum(f=0)")
    byzccl.explain(y[None].repeat(3, 1), "krum(f=0)").weights.sum().item()
    return [net.weight.grad for net in nets]
