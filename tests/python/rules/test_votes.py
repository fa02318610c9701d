# SPDX-License-Identifier: MIT
"""Weights and participation, in one process and among ranks."""

import numpy
import pytest
import torch

import byzccl
from ranks import on_ranks

WEIGHTS = [5, 7, 4, 6, 5, 9]


def stack() -> torch.Tensor:
    return torch.randn(6, 3, 50, generator=torch.Generator().manual_seed(5))


def test_the_mean_of_the_selected_vectors_is_weighted():
    x = stack()
    expected = (x * torch.tensor(WEIGHTS).view(6, 1, 1)).sum(0) / sum(WEIGHTS)
    torch.testing.assert_close(byzccl.aggregate(x, "mean", weights=WEIGHTS), expected)
    report = byzccl.explain(x, "multi_krum(f=1)", weights=WEIGHTS)
    chosen = [w if s > 0 else 0 for w, s in zip(WEIGHTS, report.weights, strict=True)]
    torch.testing.assert_close(report.weights, torch.tensor(chosen).double() / sum(chosen))
    for weights in (torch.tensor(WEIGHTS), numpy.array(WEIGHTS), tuple(WEIGHTS)):
        assert torch.equal(
            byzccl.aggregate(x, "mean", weights=weights),
            byzccl.aggregate(x, "mean", weights=WEIGHTS),
        )
    capped = [5, 7, 4, 6, 5, 1e30]
    assert torch.equal(
        byzccl.aggregate(x, "mean", weights=capped, weight_cap=3),
        byzccl.aggregate(x, "mean", weights=[5, 7, 4, 6, 5, 15], weight_cap=3),
    )


def test_a_vector_that_does_not_participate_is_not_looked_at():
    x = stack()
    mask = [True, True, False, True, True, True]
    others = x[mask]
    x[2] = torch.nan
    for rule in ("mean", "median", "krum(f=1)", "bucketing(s=2)+mean"):
        out = byzccl.aggregate(x, rule, participating=mask)
        assert torch.equal(out, byzccl.aggregate(others, rule))
        assert torch.equal(out, byzccl.aggregate(x, rule, participating=torch.tensor(mask)))
    report = byzccl.explain(x, "krum(f=1)", participating=mask)
    assert report.participating == (0, 1, 3, 4, 5) and report.n == 6
    assert report.scores.isnan().tolist() == [not there for there in mask]
    assert len(report.excluded) == 4 and 2 not in report.excluded
    assert byzccl.explain(x, "mean", weights=[1, 1, 0, 1, 1, 1]).participating == (0, 1, 3, 4, 5)


def test_mistakes():
    x = stack()
    for options, said in (
        ({"weights": [1, 2]}, "weights must be one for each vector, got 2 for n = 6"),
        ({"weights": "123456"}, "weights must be a list of n, got str"),
        ({"weights": [1, 2, 3, 4, 5, "6"]}, "a weight must be a number, got str"),
        ({"weights": [1, 2, 3, 4, 5, -6]}, "finite and not negative, got -6"),
        ({"weights": WEIGHTS, "weight_cap": 0.5}, "weight_cap must be finite and at least 1"),
        ({"weights": WEIGHTS, "weight_cap": "2"}, "weight_cap must be a number, got str"),
        ({"participating": [1, 0, 1, 1, 1, 1]}, "participating must be True or False, got int"),
        ({"participating": [False] * 6}, "not participating: 0, 1, 2, 3, 4, 5"),
    ):
        for call in (byzccl.aggregate, byzccl.explain):
            with pytest.raises(byzccl.InvalidArgument, match=said):
                call(x, "mean", **options)
    with pytest.raises(byzccl.InvalidArgument, match="median takes no weights"):
        byzccl.aggregate(x, "median", weights=WEIGHTS)


@pytest.mark.quick
@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
@on_ranks(6)
def test_among_ranks_each_says_its_own(rank, algorithm):
    communicator = byzccl.Communicator(None, algorithm)
    x = stack()
    mine = x[rank].clone()
    communicator.all_reduce(mine, "multi_krum(f=1)", weights=WEIGHTS[rank]).wait()
    assert torch.equal(mine, byzccl.aggregate(x, "multi_krum(f=1)", weights=WEIGHTS))

    mask = [r not in (1, 4) for r in range(6)]
    mine = x[rank].clone() if mask[rank] else torch.full((3, 50), torch.nan)
    pending = communicator.all_reduce(mine, "median", participating=mask[rank])
    pending.wait()
    assert torch.equal(mine, byzccl.aggregate(x, "median", participating=mask))
    assert pending.report().participating == (0, 2, 3, 5)

    exchange = communicator.begin("mean", weights=WEIGHTS[rank])
    pieces = [x[rank].clone(), x[rank].double()]
    for piece in pieces:
        exchange.add(piece)
    exchange.finish().wait()
    assert torch.equal(pieces[0], byzccl.aggregate(x, "mean", weights=WEIGHTS))


@pytest.mark.quick
@on_ranks(3)
def test_all_reduce_tells_every_rank_of_mistakes(rank):
    x = torch.ones(4)
    with pytest.raises(byzccl.InvalidArgument, match=r"n = 2, f = 0; not participating: 1$"):
        byzccl.all_reduce(x, "krum(f=0)", participating=rank != 1)
    with pytest.raises(byzccl.MismatchError, match="weight_cap: 2 from ranks 0, 2; 5 from"):
        byzccl.all_reduce(x, "mean", weights=3, weight_cap=5 if rank == 1 else 2)
    with pytest.raises(ValueError, match="weights must be a number, got list"):
        byzccl.all_reduce(x, "mean", weights=[1, 2, 3] if rank == 1 else 1)
    byzccl.all_reduce(x, "mean", weights=torch.tensor(7))
    assert torch.equal(x, torch.ones(4))
