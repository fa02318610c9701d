# SPDX-License-Identifier: MIT
"""robustify checks only the parameters that DDP manages, and ignores the default device."""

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


@on_ranks(1)
def test_sparse_embeddings_that_ddp_manages():
    net = Words()
    ddp = DistributedDataParallel(net)
    with pytest.raises(byzccl.InvalidArgument, match=r"dense.*sparse=True: words\.weight"):
        byzccl.ddp.robustify(ddp, "median")
    net.words.requires_grad_(False)  # too late: the Reducer already manages it
    with pytest.raises(byzccl.InvalidArgument, match="rebuild DDP"):
        byzccl.ddp.robustify(ddp, "median")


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
